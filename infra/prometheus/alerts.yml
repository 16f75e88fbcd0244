# These rules raise the monitor's alerts (`reknit_alerts`) in Prometheus. They also detect what the monitor cannot:
# its own outage, and trends over several hours. Test them with `promtool test rules alerts.test.yml`.
groups:
  - name: reknit
    rules:
      - alert: ReknitMonitorDown
        expr: up{job="reknit"} == 0 or absent(up{job="reknit"})
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: The reknit monitor is down; training is not affected.

      - alert: ReknitAlert
        expr: reknit_alerts{severity=~"warning|critical"} > 0
        labels: { severity: "{{ $labels.severity }}" }
        annotations:
          summary: "{{ $labels.alert }} in job {{ $labels.job_name }}: see `reknit alerts --job {{ $labels.job_name }}`"

      - alert: ReknitNotificationsDropped
        expr: increase(reknit_notifications_total{outcome="dropped"}[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Alert notifications could not be delivered to the {{ $labels.to }}. See the monitor's log for the cause."

      - alert: ReknitStoreFull
        expr: reknit_broker_store_bytes / (reknit_broker_store_limit_bytes > 0) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The storage of broker {{ $labels.name }} is over 90% full. When it is full, membership changes will fail."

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
          summary: "Steps of job {{ $labels.job_name }} take more than twice as long as in the previous six hours."
