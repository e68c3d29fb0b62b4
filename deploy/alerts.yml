# Prometheus alert rules for a network. They expect its coordinators in a scrape job named `sentinel`.
groups:
  - name: sentinel
    rules:
      - alert: SentinelCoordinatorDown
        expr: up{job="sentinel"} == 0 or absent(up{job="sentinel"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The coordinator does not answer. See network.log and coordinator.log.

      - alert: SentinelJobsStalled
        expr: sentinel_stalled_jobs > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A job has stopped making progress. The network's page shows the reason.

      # An audit is overdue only after a grace period, so this fires at once. All coordinators count the same audits.
      - alert: SentinelAuditsOverdue
        expr: max by (verifier) (sentinel_audits{state="overdue"}) > 0
        labels: {severity: warning}
        annotations:
          summary: A verifier has not proven the audits that it owes. See `sentinel network reports`.

      # A judge has an eighth of the slashable period for a replay. With a real token's defaults, that is 12 hours.
      - alert: SentinelReportUnruled
        expr: max(sentinel_unruled_reports) > 0
        for: 12h
        labels: {severity: warning}
        annotations:
          summary: A report has no ruling, so its worker is not slashed. See `sentinel network reports`.

      - alert: SentinelDiskLow
        expr: sentinel_disk_free_bytes < 5e9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The coordinator's disk has less than 5 GB free. Uploads and the test chain stop when it is full.

      - alert: SentinelDiskFilling
        expr: predict_linear(sentinel_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: At this rate, the coordinator's disk is full within a day.

      - alert: SentinelFaucetEmpty
        expr: sentinel_faucet_payouts_left < 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The faucet cannot fund new members. Fund the operator's account, or raise --faucet-cap.
