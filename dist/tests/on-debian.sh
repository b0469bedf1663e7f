#!/bin/bash
# Runs as a service in a throw-away Debian with a real systemd.
set -euxo pipefail
[ "$(systemd-detect-virt --container)" = systemd-nspawn ]
row() { curl -sf "localhost:$1/table/1?key=a" "${@:2}"; }

dpkg --install /skein.deb
man skein-atlas | grep -i atlas > /dev/null
[ ! -e /var/lib/skein ]

# `systemctl start` returns once the server is ready.
systemctl enable --now skein
curl -sf localhost:9990/health/ready
row 7070 -X PUT -d 42
[ "$(stat -c %U:%a /var/lib/skein)" = skein:700 ]

# An upgrade does not restart the process, but a crash does.
pid=$(systemctl show --value -p MainPID skein)
dpkg --install /skein.deb
[ "$(systemctl show --value -p MainPID skein)" = "$pid" ]
kill -9 "$pid"
[ "$(row 7070 --retry 20 --retry-delay 1 --retry-all-errors)" = 42 ]

# An instance of the template joins a cell as docs/INSTALL.md says.
skein tickets /root/acme localhost
install -o skein -m 600 /root/acme/localhost.ticket /etc/skein/ticket
echo 'FLAGS=--join /etc/skein/ticket' > /etc/skein/second.env
printf 'http_addr = ":7071"\nadmin_addr = ":9991"\n' > /etc/skein/second.toml
systemctl start skein@second
rm /etc/skein/ticket
SKEIN_DIR=/var/lib/skein-second skein atlas apply --spread all --yes --url http://localhost:9991
systemctl restart skein@second
curl -sf --retry 20 --retry-delay 1 localhost:9991/health/ready

# Wrong settings fail the start, and systemd does not try again.
echo 'nonsense = 1' > /etc/skein/wrong.toml
if systemctl start skein@wrong; then exit 1; fi
[ "$(systemctl is-active skein@wrong || true)" = failed ]

# A purge stops the servers and keeps the rows.
dpkg --purge skein
if curl -s localhost:9990/health/live || curl -s localhost:9991/health/live; then exit 1; fi
[ ! -e /usr/bin/skein ]
[ ! -L /etc/systemd/system/multi-user.target.wants/skein.service ]
dpkg --install /skein.deb
systemctl start skein
[ "$(row 7070)" = 42 ]
set +x
echo passed
