# Tests of alerts.yml for `promtool test rules`; test.sh runs them. In each case a fault comes and
# goes, and its alert fires once. The values are one minute apart.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'up{job="skein",instance="db1"}'
        values: 1 1 0 0 1
    alert_rule_test:
      - { eval_time: 2m, alertname: SkeinDown, exp_alerts: [] }
      - eval_time: 3m
        alertname: SkeinDown
        exp_alerts:
          - exp_labels: { job: skein, instance: db1, severity: page }
            exp_annotations:
              summary: "db1 is not responding"
              description: "The peer's process, machine or network is down. Restart the peer."
      - { eval_time: 4m, alertname: SkeinDown, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 3m, exp_samples: [{ labels: "{}", value: 1 }] }

  - interval: 1m
    input_series:
      - series: 'skein_alerts{job="skein",instance="db1",name="not-serving"}'
        values: 0 0 1 0
    alert_rule_test:
      - { eval_time: 1m, alertname: SkeinNotServing, exp_alerts: [] }
      - eval_time: 2m
        alertname: SkeinNotServing
        exp_alerts:
          - exp_labels: { job: skein, instance: db1, name: not-serving, severity: page }
            exp_annotations:
              summary: "db1 is not serving rows"
              description: "The peer cannot reach any leader, or there is no atlas. Run skein status for details."
      - { eval_time: 3m, alertname: SkeinNotServing, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 2m, exp_samples: [{ labels: "{}", value: 1 }] }

  - interval: 1m
    input_series:
      - series: 'skein_alerts{job="skein",instance="db1",name="no-majority"}'
        values: 0 2 2 0
    alert_rule_test:
      - { eval_time: 1m, alertname: SkeinNoMajority, exp_alerts: [] }
      - eval_time: 2m
        alertname: SkeinNoMajority
        exp_alerts:
          - exp_labels: { job: skein, instance: db1, name: no-majority, severity: page }
            exp_annotations:
              summary: "2 cohorts have no quorum, according to db1"
              description: "Rows in these cohorts cannot be read or written. Bring their peers back online."
      - { eval_time: 3m, alertname: SkeinNoMajority, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 2m, exp_samples: [{ labels: "{}", value: 1 }] }

  - interval: 1m
    input_series:
      - series: 'skein_alerts{job="skein",instance="db1",name="peer-down"}'
        values: 0 0 2 0
    alert_rule_test:
      - { eval_time: 1m, alertname: SkeinPeerDown, exp_alerts: [] }
      - eval_time: 2m
        alertname: SkeinPeerDown
        exp_alerts:
          - exp_labels: { job: skein, instance: db1, name: peer-down, severity: page }
            exp_annotations:
              summary: "db1 cannot reach 2 peers"
              description: "Run skein status to identify the peers, then restart or replace them."
      - { eval_time: 3m, alertname: SkeinPeerDown, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 2m, exp_samples: [{ labels: "{}", value: 1 }] }

  - interval: 1m
    input_series:
      - series: 'skein_alerts{job="skein",instance="db1",name="disk-full"}'
        values: 0 0 1 0
    alert_rule_test:
      - { eval_time: 1m, alertname: SkeinFault, exp_alerts: [] }
      - eval_time: 2m
        alertname: SkeinFault
        exp_alerts:
          - exp_labels: { job: skein, instance: db1, name: disk-full, severity: ticket }
            exp_annotations:
              summary: "disk-full on db1"
              description: "Run skein status for details, and see docs/operations/monitoring.md for the remedy."
      - { eval_time: 3m, alertname: SkeinFault, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 2m, exp_samples: [{ labels: "{}", value: 1 }] }

  - interval: 1m
    input_series:
      - series: 'skein_replica_lag_entries{job="skein",instance="db1"}'
        values: 1000 1001x6 0
    alert_rule_test:
      - { eval_time: 5m, alertname: SkeinLag, exp_alerts: [] }
      - eval_time: 6m
        alertname: SkeinLag
        exp_alerts:
          - exp_labels: { job: skein, instance: db1, severity: ticket }
            exp_annotations:
              summary: "a replica is 1001 entries behind db1"
              description: "The replica's peer is down, or cannot keep up with the write rate. Check its disk."
      - { eval_time: 8m, alertname: SkeinLag, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 6m, exp_samples: [{ labels: "{}", value: 1 }] }

  - interval: 1m
    input_series:
      - series: 'skein_alerts{job="skein",instance="db1",name="backup-late"}'
        values: 0 1x6 0
    alert_rule_test:
      - { eval_time: 5m, alertname: SkeinBackupLate, exp_alerts: [] }
      - eval_time: 6m
        alertname: SkeinBackupLate
        exp_alerts:
          - exp_labels: { job: skein, instance: db1, name: backup-late, severity: page }
            exp_annotations:
              summary: "backups have stopped or are late"
              description: "Run skein backup status for details."
      - { eval_time: 8m, alertname: SkeinBackupLate, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 6m, exp_samples: [{ labels: "{}", value: 1 }] }

  - interval: 1m
    input_series:
      - series: 'skein_backup_last_verified_seconds{job="skein",instance="db1"}'
        # Time begins at 0, so this was a minute less than eight days ago.
        values: -691140x365 21960
    alert_rule_test:
      - { eval_time: 6h1m, alertname: SkeinBackupUnverified, exp_alerts: [] }
      - eval_time: 6h2m
        alertname: SkeinBackupUnverified
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "no backup has been verified for more than a week"
              description: "Run skein backup status for details. To verify manually, use skein backup verify --read."
      - { eval_time: 6h6m, alertname: SkeinBackupUnverified, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 6h2m, exp_samples: [{ labels: "{}", value: 1 }] }

  - interval: 1m
    input_series:
      - series: 'skein_alerts{job="skein",instance="db1",name="token-expiring"}'
        values: 0 1 0
    alert_rule_test:
      - eval_time: 1m
        alertname: SkeinCredentialExpiring
        exp_alerts:
          - exp_labels: { job: skein, instance: db1, name: token-expiring, severity: ticket }
            exp_annotations:
              summary: "token-expiring on db1"
              description: "Run skein status to see which certificate, CA or token expires, and when."
      - { eval_time: 2m, alertname: SkeinCredentialExpiring, exp_alerts: [] }
    promql_expr_test:
      - { expr: count(ALERTS), eval_time: 1m, exp_samples: [{ labels: "{}", value: 1 }] }
