# Unit tests for alerts.yml. Run them with `promtool test rules alerts.test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy job with only an informational alert fires nothing
    interval: 1m
    input_series:
      - { series: 'up{job="reknit"}', values: "1x60" }
      - { series: 'reknit_step_duration_seconds_bucket{job_name="digits",le="0.512"}', values: "0+0x60" }
      - { series: 'reknit_step_duration_seconds_bucket{job_name="digits",le="1.024"}', values: "0+100x60" }
      - { series: 'reknit_step_duration_seconds_bucket{job_name="digits",le="+Inf"}', values: "0+100x60" }
      - { series: 'reknit_alerts{job_name="digits",alert="worker-lost",severity="info"}', values: "1x60" }
      - { series: 'reknit_worker_failures_total{job_name="digits",cause="signal"}', values: "0x30 1x30" }
    alert_rule_test:
      - { eval_time: 50m, alertname: ReknitMonitorDown, exp_alerts: [] }
      - { eval_time: 50m, alertname: ReknitAlert, exp_alerts: [] }
      - { eval_time: 50m, alertname: ReknitWorkersFailOften, exp_alerts: [] }
      - { eval_time: 50m, alertname: ReknitSlowSteps, exp_alerts: [] }

  - name: the monitor is down
    interval: 1m
    input_series: []
    alert_rule_test:
      - eval_time: 5m
        alertname: ReknitMonitorDown
        exp_alerts:
          - exp_labels: { job: reknit, severity: warning }
            exp_annotations: { summary: The reknit monitor is down; training is not affected. }

  - name: a job makes no progress and its workers fail often
    interval: 1m
    input_series:
      - { series: 'up{job="reknit"}', values: "1x120" }
      - { series: 'reknit_worker_failures_total{job_name="digits",cause="signal"}', values: "0+1x120" }
      - { series: 'reknit_alerts{job_name="digits",alert="no-progress",severity="critical"}', values: "0x60 1x60" }
    alert_rule_test:
      - eval_time: 100m
        alertname: ReknitAlert
        exp_alerts:
          - exp_labels: { job_name: digits, alert: no-progress, severity: critical }
            exp_annotations: { summary: "no-progress in job digits: see `reknit alerts --job digits`" }
      - eval_time: 100m
        alertname: ReknitWorkersFailOften
        exp_alerts:
          - exp_labels: { job_name: digits, severity: warning }
            exp_annotations: { summary: 60 workers of job digits failed within an hour. }

  - name: steps become four times slower
    interval: 1m
    input_series:
      - { series: 'reknit_step_duration_seconds_bucket{job_name="digits",le="0.128"}', values: "0+100x120 12000x60" }
      - { series: 'reknit_step_duration_seconds_bucket{job_name="digits",le="0.256"}', values: "0+100x120 12000x60" }
      - { series: 'reknit_step_duration_seconds_bucket{job_name="digits",le="0.512"}', values: "0+100x120 12000+25x60" }
      - { series: 'reknit_step_duration_seconds_bucket{job_name="digits",le="+Inf"}', values: "0+100x120 12000+25x60" }
    alert_rule_test:
      - eval_time: 150m
        alertname: ReknitSlowSteps
        exp_alerts:
          - exp_labels: { job_name: digits, severity: warning }
            exp_annotations:
              summary: Steps of job digits take more than twice as long as in the previous six hours.
