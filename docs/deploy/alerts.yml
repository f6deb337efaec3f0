# Alerts on kvnode, for Prometheus: name this file under `rule_files`, and the nodes' job `kvnode`.
# "page": clients notice. "ticket": they will, unless somebody acts within the day.
groups:
  - name: kvnode
    rules:
      - alert: KvnodeDown
        expr: up{job="kvnode"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is down; the others serve its keys"
          action: Start it again. If its disk or machine is lost for good, `kvnode replace ID NEW HOST:PORT --lost`.

      - alert: KvnodeRefuses
        expr: kvnode_up == 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} runs and takes no requests"
          action: Its page /ready says why.

      - alert: KvnodeFails
        expr: |
          sum by (job) (rate(kvnode_operation_duration_seconds_count{outcome=~"unavailable|uncertain|timeout|overloaded|storage_full|corrupt_data|internal"}[5m]))
            / sum by (job) (rate(kvnode_operation_duration_seconds_count[5m])) > 0.01
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of clients' operations fail"
          action: Any node's page shows which nodes are away or full. Start those first.

      - alert: KvnodeSlow
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(kvnode_operation_duration_seconds_bucket{operation=~"get|put"}[5m]))) > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "One operation in a hundred takes longer than {{ $value | humanizeDuration }}"
          action: Look for the node whose load or disk stands out on any node's page.

      # What all do together has to fit into all but one.
      - alert: KvnodeNoHeadroom
        expr: |
          sum by (job) (rate(kvnode_busy_seconds_total[10m])) / ((count by (job) (kvnode_up == 1) > 1) - 1) > 0.8
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "If a node dies, the others are at {{ $value | humanizePercentage }} of what they can do"
          action: Add a node (`kvnode add`), or have clients ask less.

      - alert: KvnodeDiskFills
        expr: |
          kvnode_disk_free_bytes < 0.1 * (kvnode_disk_free_bytes + kvnode_store_bytes)
            or predict_linear(kvnode_disk_free_bytes[6h], 86400) < 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full soon; it then takes no writes"
          action: Give it a larger disk, add a node, or delete keys.

      - alert: KvnodeBehind
        expr: kvnode_hints_pending > 0 or kvnode_partitions_unproven > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has kept writes for others, or compared copies, for an hour"
          action: Some node is away. `kvnode hints` names whom writes are kept for.

      - alert: KvnodeCertificateEnds
        expr: kvnode_certificate_seconds_left < 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          action: Run `kvnode certs` where the authority is, and copy the new files. No restart is needed.

      - alert: KvnodeAuthorityEnds
        expr: kvnode_authority_seconds_left < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The certificate authority of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: Rotate the authority, beginning with `kvnode certs --rotate start` (docs/certificates.md).

      - alert: KvnodeCertificateReloadFailed
        expr: kvnode_certificate_reload_failed > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot use its certificate files, and would not start with them"
          action: The node still uses the previous files. `certificate_unusable` in its log names the cause.

      - alert: KvnodeBackgroundJobFailed
        expr: kvnode_background_job_failures > 0
        labels: {severity: ticket}
        annotations:
          summary: "The background job {{ $labels.task }} on {{ $labels.instance }} has failed {{ $value }} times in a row"
          action: The node keeps serving and retries the job. Report the traceback after `background_job_failed` in its log.

      - alert: KvnodeAlarm
        expr: increase(kvnode_alarms_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has logged what somebody should read"
          action: Look for lines with `alarm` in its log.
