# Run these with `promtool test rules deploy/alerts_test.yml`.
rule_files: [alerts.yml]

tests:
  - name: a healthy network, with a restart and a short stall
    interval: 1m
    input_series:
      - {series: 'up{job="sentinel"}', values: 1x100 0 1x400}
      - {series: 'sentinel_stalled_jobs', values: 0x98 1x3 0x400}
      - {series: 'sentinel_disk_free_bytes', values: 100000000000-1000000x500}
      - {series: 'sentinel_faucet_payouts_left', values: 9x500}
    alert_rule_test:
      - {alertname: SentinelCoordinatorDown, eval_time: 101m}
      - {alertname: SentinelJobsStalled, eval_time: 102m}
      - {alertname: SentinelCoordinatorDown, eval_time: 8h}
      - {alertname: SentinelJobsStalled, eval_time: 8h}
      - {alertname: SentinelDiskLow, eval_time: 8h}
      - {alertname: SentinelDiskFilling, eval_time: 8h}
      - {alertname: SentinelFaucetEmpty, eval_time: 8h}

  - name: a network without a faucet
    interval: 4m
    input_series:
      - {series: 'sentinel_faucet_payouts_left', values: NaN NaN NaN NaN NaN NaN NaN NaN}
    alert_rule_test:
      - {alertname: SentinelFaucetEmpty, eval_time: 30m}

  - name: a coordinator that is down
    interval: 1m
    input_series:
      - {series: 'up{job="sentinel"}', values: 1x5 0x10}
    alert_rule_test:
      - alertname: SentinelCoordinatorDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: sentinel}
            exp_annotations:
              summary: The coordinator does not answer. See network.log and coordinator.log.

  - name: a coordinator that is not scraped
    interval: 1m
    input_series:
      - {series: 'up{job="other"}', values: 1x10}
    alert_rule_test:
      - alertname: SentinelCoordinatorDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: sentinel}
            exp_annotations:
              summary: The coordinator does not answer. See network.log and coordinator.log.

  - name: a stalled job
    interval: 1m
    input_series:
      - {series: 'sentinel_stalled_jobs', values: 0x5 1x10}
    alert_rule_test:
      - alertname: SentinelJobsStalled
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A job has stopped making progress. The network's page shows the reason.

  - name: a lazy verifier, seen by two coordinators until its removal, beside one whose proofs are not due yet
    interval: 1m
    input_series:
      - {series: 'sentinel_audits{instance="a", verifier="0xLazy", state="overdue"}', values: 0x4 1+1x5 stale}
      - {series: 'sentinel_audits{instance="b", verifier="0xLazy", state="overdue"}', values: 0x4 1+1x5 stale}
      - {series: 'sentinel_audits{instance="a", verifier="0xHonest", state="owed"}', values: 2+1x12}
      - {series: 'sentinel_audits{instance="a", verifier="0xHonest", state="proven"}', values: 0+1x12}
      - {series: 'sentinel_audits{instance="a", verifier="0xHonest", state="overdue"}', values: 0x12}
    alert_rule_test:
      - {alertname: SentinelAuditsOverdue, eval_time: 4m}
      - alertname: SentinelAuditsOverdue
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, verifier: 0xLazy}
            exp_annotations:
              summary: A verifier has not proven the audits that it owes. See `sentinel network reports`.
      - {alertname: SentinelAuditsOverdue, eval_time: 11m}

  - name: a report that is ruled on after two hours, and one that never is
    interval: 1m
    input_series:
      - {series: 'sentinel_unruled_reports', values: 1x120 0x60 1x800}
    alert_rule_test:
      - {alertname: SentinelReportUnruled, eval_time: 13h}
      - alertname: SentinelReportUnruled
        eval_time: 16h
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A report has no ruling, so its worker is not slashed. See `sentinel network reports`.

  - name: a disk that fills
    interval: 1m
    input_series:
      - {series: 'sentinel_disk_free_bytes', values: 100000000000-200000000x500}
    alert_rule_test:
      - alertname: SentinelDiskFilling
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: At this rate, the coordinator's disk is full within a day.
      - {alertname: SentinelDiskLow, eval_time: 2h}
      - alertname: SentinelDiskLow
        eval_time: 490m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The coordinator's disk has less than 5 GB free. Uploads and the test chain stop when it is full.

  - name: an empty faucet
    interval: 1m
    input_series:
      - {series: 'sentinel_faucet_payouts_left', values: 3 2 1 0x30}
    alert_rule_test:
      - alertname: SentinelFaucetEmpty
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The faucet cannot fund new members. Fund the operator's account, or raise --faucet-cap.
