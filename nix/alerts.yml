# Example alert rules for Prometheus: the findings of `agent doctor`, for unattended nodes. Use the ones that fit.
#
# scrape_configs:
#   - job_name: undernet
#     static_configs: [{ targets: ['127.0.0.1:7478'] }]
#
# The agent listens on loopback only: run Prometheus on the same machine, or forward the metrics with its agent mode.
groups:
  - name: undernet
    rules:
      - alert: UndernetDown
        expr: up{job="undernet"} == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The agent on {{ $labels.instance }} is not responding"
          description: "Run `agent doctor` and `journalctl -eu undernet` on that machine."
      - alert: UndernetNoPeers
        expr: sum by (instance) (undernet_peers) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The agent on {{ $labels.instance }} has no peers"
          description: "It cannot share or find anything. `agent doctor` suggests what to do."
      - alert: UndernetOnlyRelayed
        expr: sum by (instance) (undernet_peers) > 0 and sum by (instance) (undernet_peers{path="direct"}) == 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "The agent on {{ $labels.instance }} reaches its peers through relays only"
          description: "All its traffic goes through other members. Allow TCP and UDP 7477 through to it."
      - alert: UndernetCertificateEnding
        expr: undernet_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.instance }} in {{ $labels.network }} expires in {{ $value | humanizeDuration }}"
          description: "It is renewed automatically once the node reaches an issuer."
      - alert: UndernetNetworkFailed
        expr: undernet_networks_failed > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "A network failed to start on {{ $labels.instance }}"
          description: "`agent status` there says which, and why."
      - alert: UndernetClockOff
        expr: abs(undernet_clock_offset_seconds) > 30
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: "Clock skew makes records expire at the wrong time. Run `timedatectl set-ntp true`."
      - alert: UndernetDiskLow
        expr: undernet_state_disk_free_bytes < 512 * 1024 * 1024
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Only {{ $value | humanize1024 }}B free for the agent on {{ $labels.instance }}"
          description: "Free some space, or lower `quota` in its configuration."
      - alert: UndernetContentKept
        expr: undernet_content_kept_bytes > 0.95 * undernet_content_quota_bytes
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Published and pinned content on {{ $labels.instance }} fills its quota"
          description: "Little fetched content stays cached. Raise `quota`, or release content with `agent pin rm`."
      - alert: UndernetUpstreamResting
        expr: undernet_upstreams{state="paused"} > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "A {{ $labels.kind }} upstream of {{ $labels.instance }} fails"
          description: "`agent status` there names it. The agent retries automatically."
      - alert: UndernetSomethingDown
        expr: undernet_troubles{severity="down"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Something is down, as seen from {{ $labels.instance }}: {{ $labels.code }} {{ $labels.network }}"
          description: "A service, an app, a volume or the machine itself. `agent status` there says which, and what to do."
      # Longer than a member that merely went offline counts as a warning. For servers, alert on code="member.offline" too.
      - alert: UndernetNeedsAttention
        expr: undernet_troubles{severity="warning"} > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The agent on {{ $labels.instance }} warns of {{ $labels.code }} {{ $labels.network }}"
          description: "`agent status` there says what to do."
      - alert: UndernetServiceIll
        expr: sum by (instance, network) (undernet_service_instances{state="ill"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Services of {{ $labels.network }} have unhealthy instances, as seen from {{ $labels.instance }}"
          description: "`agent service ls` says which."
      - alert: UndernetErrors
        expr: sum by (instance, event) (increase(undernet_log_entries_total{level="error"}[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The agent on {{ $labels.instance }} logs {{ $labels.event }} repeatedly"
          description: "`journalctl -u undernet` there has the reasons."
      - alert: UndernetEventLoopBusy
        expr: rate(nodejs_eventloop_active_seconds_total{job="undernet"}[5m]) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The agent on {{ $labels.instance }} is at the limit of one core"
          description: "`upload_rate` in its configuration limits the load from peers."
      - alert: UndernetFewFileDescriptors
        expr: process_open_fds{job="undernet"} > 0.8 * process_max_fds{job="undernet"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The agent on {{ $labels.instance }} is running out of file descriptors"
          description: "Raise LimitNOFILE in its systemd unit."
