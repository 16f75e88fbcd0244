# Grafana's dashboard provider. Mount this file in /etc/grafana/provisioning/dashboards.
apiVersion: 1
providers:
  - name: reknit
    type: file
    options: { path: /var/lib/grafana/dashboards }
