# Alert rules for Prometheus. Name this file under rule_files, and scrape the admin port of every
# peer as the job "skein". docs/operations/monitoring.md says what to do about each alert.
groups:
  - name: skein
    rules:
      - alert: SkeinDown
        expr: up{job="skein"} == 0
        for: 10s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Its process, machine or network is gone. Start it again."

      - alert: SkeinNotServing
        expr: skein_alerts{name="not-serving"} > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} serves no rows"
          description: "It reaches no leader, or there is no atlas. skein status says why."

      - alert: SkeinNoMajority
        expr: skein_alerts{name="no-majority"} > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} cohorts have no majority, as {{ $labels.instance }} sees it"
          description: "Their rows can neither be read nor written. Bring one of their peers back."

      - alert: SkeinPeerDown
        expr: skein_alerts{name="peer-down"} > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} peers"
          description: "Start them again, or replace those that do not come back. skein status names them."

      - alert: SkeinFault
        expr: skein_alerts{name!~"not-serving|no-majority|peer-down|backup-late|certificate-expiring|token-expiring"} > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.name }} on {{ $labels.instance }}"
          description: "skein status has the details, docs/operations/monitoring.md what to do."

      - alert: SkeinLag
        expr: skein_replica_lag_entries > 1000
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "a replica is {{ $value }} entries behind {{ $labels.instance }}"
          description: "Its peer is down, or slower than the writes. Look at its disk."

      - alert: SkeinBackupLate
        expr: skein_alerts{name="backup-late"} > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "backups have stopped or are late"
          description: "skein backup status says why."

      - alert: SkeinBackupUnverified
        expr: time() - max(skein_backup_last_verified_seconds) > 8 * 86400
        for: 6h
        labels: { severity: ticket }
        annotations:
          summary: "no backup was read back for more than a week"
          description: "skein backup status says why. skein backup verify --read checks by hand."

      - alert: SkeinCredentialExpiring
        expr: skein_alerts{name=~"certificate-expiring|token-expiring"} > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.name }} on {{ $labels.instance }}"
          description: "skein status names the certificate or token, and its expiry date."
