# package.py defines the macros, and has prepared the files in %%{staged}.
%global __os_install_post %{nil}
%global _build_id_links none

Name: skein
Version: %{skein_version}
Release: 1
Summary: %{skein_summary}
License: MIT OR Apache-2.0
Requires(pre): /usr/sbin/useradd

%description
%{skein_description}

%install
cp -a %{staged}/. %{buildroot}

%pre
getent passwd skein > /dev/null || useradd --system --user-group --home-dir /var/lib/skein --shell /sbin/nologin skein

%post
if [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
  systemctl stop skein.service 'skein@*.service' || true
  systemctl disable skein.service skein@.service || true
fi

%postun
if [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi

%files
%dir /etc/skein
%config(noreplace) /etc/skein/skein.toml
/usr/bin/skein
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/man/man1/*
/usr/share/doc/skein
%license /usr/share/licenses/skein
