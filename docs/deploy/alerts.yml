# Prometheus alerts for kvnode. List this file under `rule_files`, and name the nodes' scrape job `kvnode`.
# Severity "page" means that clients are affected now. "ticket" needs action within a day.
groups:
  - name: kvnode
    rules:
      # A node that its supervisor keeps restarting is never down for two minutes in a row.
      - alert: KvnodeDown
        expr: up{job="kvnode"} == 0 or changes(process_start_time_seconds{job="kvnode"}[15m]) >= 3
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is down, or keeps restarting"
          action: Read the end of its log, and restart the node. If its disk is lost, start it with an empty data directory (docs/operate/disk-failures.md).

      # Nodes that are down report no failed requests, so KvnodeFails cannot notice a dead cluster.
      - alert: KvnodeNoMajority
        expr: (sum(kvnode_up{job="kvnode"}) or vector(0)) <= count(up{job="kvnode"}) / 2
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "At least half of the nodes are down or reject requests, and {{ $value }} are serving"
          action: Start the nodes that are down. `kvnode status` says why a running node rejects requests.

      - alert: KvnodeRefuses
        expr: kvnode_up == 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is running but rejects requests"
          action: GET /ready on the node's HTTP port returns the reason.

      # In a network partition, every node can be up and accept requests that it cannot serve.
      - alert: KvnodeCutOff
        expr: kvnode_available == 0 and kvnode_up == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a quorum for most keys"
          action: GET /available on the node's HTTP port names the nodes that it cannot reach. Start them, or repair the network.

      - alert: KvnodeLostData
        expr: kvnode_ailment{kind="lost_data"} == 1
        labels: {severity: page}
        annotations:
          summary: Disk damage has destroyed keys on all their replicas
          action: Run `kvnode status`, which names the keyspaces and the ways to end the loss.

      # An ailment that comes and goes also counts, if it is present for half of the time.
      - alert: KvnodeSick
        expr: avg_over_time(kvnode_ailment{kind!~"catching_up|lost_data"}[10m]) >= 0.5
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} only half works: {{ $labels.kind }}"
          action: Run `kvnode status`, which describes the problem and says what to check.

      - alert: KvnodeFails
        expr: |
          sum by (job) (rate(kvnode_operation_duration_seconds_count{outcome=~"unavailable|uncertain|timeout|overloaded|storage_full|corrupt_data|internal"}[5m]))
            / sum by (job) (rate(kvnode_operation_duration_seconds_count[5m])) > 0.01
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of client operations are failing"
          action: Check the web UI of any node for nodes that are down or have a full disk, and fix those first.

      - alert: KvnodeSlow
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(kvnode_operation_duration_seconds_bucket{operation=~"get|put|redis_read|redis_write"}[5m]))) > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The p99 latency of reads and writes is {{ $value | humanizeDuration }}"
          action: Check the web UI of any node for a node with unusually high load or disk usage.

      # The cluster must be able to carry its total load with one node down.
      - alert: KvnodeNoHeadroom
        expr: |
          sum by (job) (rate(kvnode_busy_seconds_total[10m])) / ((count by (job) (kvnode_up == 1) > 1) - 1) > 0.8
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "If one node fails, the others will run at {{ $value | humanizePercentage }} of their capacity"
          action: Add a node (`kvnode add`), or reduce the client load.

      # The space that is left for puts.
      - record: instance:kvnode_disk_usable_bytes
        expr: kvnode_disk_free_bytes - kvnode_disk_reserve_bytes

      - alert: KvnodeDiskFills
        expr: |
          instance:kvnode_disk_usable_bytes < 0.1 * (instance:kvnode_disk_usable_bytes + kvnode_store_bytes)
            or instance:kvnode_disk_usable_bytes <= 0
            or predict_linear(instance:kvnode_disk_usable_bytes[6h], 86400) < 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "The store of {{ $labels.instance }} is full or will be soon, and a full node rejects writes"
          action: Enlarge the disk or memory_store_bytes, add a node, or delete keys.

      - alert: KvnodeKeyspaceFills
        expr: kvnode_keyspace_bytes / kvnode_keyspace_max_bytes > 0.9 and kvnode_keyspace_evicts == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} is at {{ $value | humanizePercentage }} of max_bytes on {{ $labels.instance }}, and rejects writes at the limit"
          action: Delete keys, or run `kvnode keyspace alter` with a higher --max-bytes or with --evict lru.

      - alert: KvnodeBehind
        expr: kvnode_hints_pending > 0 or kvnode_partitions_unproven > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has had undelivered hints or partitions awaiting repair for an hour"
          action: A node is probably down. `kvnode hints` shows which nodes the hints are for.

      - alert: KvnodeRegionUnreachable
        expr: max by (job, own_region, peer_region) (kvnode_region_reachable_nodes) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Region {{ $labels.own_region }} cannot reach region {{ $labels.peer_region }}"
          action: Restore the link or the nodes. Until then, requests that need that region fail.

      - alert: KvnodeRegionLags
        expr: max by (job, own_region, peer_region) (kvnode_region_lag_seconds) > 300
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The lag between {{ $labels.own_region }} and {{ $labels.peer_region }} is {{ $value | humanizeDuration }}"
          action: Look for a stopped node or a saturated link. After a cut, a higher remote_exchange_keys_per_s catches up sooner.

      - alert: KvnodeRegionBlocksReaping
        expr: kvnode_region_disk_days_left < 7 and kvnode_region_blocked_tombstones > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} keeps tombstones for an unreachable region, and is full in {{ $value | humanize }} days"
          action: Bring the region back, or enlarge the disk. docs/operate/regions.md covers a region that is permanently lost.

      # increase() misses what a process has counted before its first scrape.
      - alert: KvnodeLosesMessages
        expr: |
          increase(kvnode_redis_messages_dropped_total[15m]) > 0
            or increase(kvnode_redis_slow_subscribers_total[15m]) > 0
            or (kvnode_redis_messages_dropped_total > 0 or kvnode_redis_slow_subscribers_total > 0)
              and time() - process_start_time_seconds < 900
        labels: {severity: ticket}
        annotations:
          summary: "Redis subscribers have missed messages, because {{ $labels.instance }} could not send them fast enough"
          action: If its log has `slow_subscriber_disconnected`, make that client read faster. Otherwise look for a stalled node.

      - alert: KvnodeCertificateEnds
        expr: kvnode_certificate_seconds_left < 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: Run `kvnode certs` on the machine that has ca.key, and copy the new files to the node. No restart is needed.

      - alert: KvnodeAuthorityEnds
        expr: kvnode_authority_seconds_left < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The certificate authority of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: Rotate the authority, beginning with `kvnode certs --rotate start` (docs/operate/certificates.md).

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

      # The time of the last alarm also shows one from before the first scrape. The comparison with the last day finds one after
      # which the node was down for long.
      - alert: KvnodeAlarm
        expr: |
          time() - max_over_time(kvnode_last_alarm_timestamp_seconds[15m]) < 900
            or kvnode_alarms_total > last_over_time(kvnode_alarms_total[1d] offset 15m)
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has logged an alarm, or has crashed"
          action: Look for lines with `alarm` or `crashed` in its log.
