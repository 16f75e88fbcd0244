# What the monitor itself raises (`reknit_alerts`) goes on to Alertmanager, and what it cannot see: its own absence, and what
# shows only over hours. `promtool test rules alerts.test.yml` tries them.
groups:
  - name: reknit
    rules:
      - alert: ReknitMonitorDown
        expr: up{job="reknit"} == 0 or absent(up{job="reknit"})
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: The monitor does not answer; training is not affected.

      - alert: ReknitAlert
        expr: reknit_alerts{severity=~"warning|critical"} > 0
        labels: { severity: "{{ $labels.severity }}" }
        annotations:
          summary: "{{ $labels.alert }} in job {{ $labels.job_name }}: see `reknit alerts --job {{ $labels.job_name }}`"

      - alert: ReknitNotificationsDropped
        expr: increase(reknit_notifications_total{outcome="dropped"}[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Alerts were not taken by the {{ $labels.to }}: the monitor's log says why."

      - alert: ReknitStoreFull
        expr: reknit_broker_store_bytes / (reknit_broker_store_limit_bytes > 0) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The store of broker {{ $labels.name }} is 90 % full: when it is, no world can change."

      - alert: ReknitWorkersFailOften
        expr: sum by (job_name) (increase(reknit_worker_failures_total[1h])) > 10
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} workers of job {{ $labels.job_name }} failed within an hour."

      - alert: ReknitSlowSteps
        expr: >-
          histogram_quantile(0.5, sum by (job_name, le) (rate(reknit_step_duration_seconds_bucket[10m])))
          > 2 * histogram_quantile(0.5, sum by (job_name, le) (rate(reknit_step_duration_seconds_bucket[6h] offset 10m)))
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Steps of job {{ $labels.job_name }} take more than twice as long as in the hours before."
