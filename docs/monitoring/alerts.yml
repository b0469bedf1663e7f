# Alert rules for Prometheus. List this file under rule_files, and scrape the admin port of every
# peer as the job "skein". docs/operations/monitoring.md says what to do about each alert.
groups:
  - name: skein
    rules:
      - alert: SkeinDown
        expr: up{job="skein"} == 0
        for: 10s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: "The peer's process, machine or network is down. Restart the peer."

      - alert: SkeinNotServing
        expr: skein_alerts{name="not-serving"} > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is not serving rows"
          description: "The peer cannot reach any leader, or there is no atlas. Run skein status for details."

      - alert: SkeinNoMajority
        expr: skein_alerts{name="no-majority"} > 0
        # A peer also raises this alert for a few seconds while it routes around a broken link.
        for: 20s
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} cohorts have no quorum, according to {{ $labels.instance }}"
          description: "Rows in these cohorts cannot be read or written. Bring their peers back online."

      - alert: SkeinPeerDown
        expr: skein_alerts{name="peer-down"} > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} peers"
          description: "Run skein status to identify the peers, then restart or replace them."

      - alert: SkeinFault
        expr: skein_alerts{name!~"not-serving|no-majority|peer-down|backup-late|certificate-expiring|token-expiring"} > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.name }} on {{ $labels.instance }}"
          description: "Run skein status for details, and see docs/operations/monitoring.md for the remedy."

      - alert: SkeinLag
        expr: skein_replica_lag_entries > 1000
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "a replica is {{ $value }} entries behind {{ $labels.instance }}"
          description: "The replica's peer is down, or cannot keep up with the write rate. Check its disk."

      - alert: SkeinBackupLate
        expr: skein_alerts{name="backup-late"} > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "backups have stopped or are late"
          description: "Run skein backup status for details."

      - alert: SkeinBackupUnverified
        expr: time() - max(skein_backup_last_verified_seconds) > 8 * 86400
        for: 6h
        labels: { severity: ticket }
        annotations:
          summary: "no backup has been verified for more than a week"
          description: "Run skein backup status for details. To verify manually, use skein backup verify --read."

      - alert: SkeinCredentialExpiring
        expr: skein_alerts{name=~"certificate-expiring|token-expiring"} > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.name }} on {{ $labels.instance }}"
          description: "Run skein status to see which certificate, CA or token expires, and when."
