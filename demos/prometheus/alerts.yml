# Alert rules for meshcache. They assume one scrape target per host or pod.
# Check changes with: promtool test rules alerts_test.yml
groups:
  - name: meshcache
    rules:
      - alert: MeshcacheLowHitRatio
        expr: |
          sum by (job, cache, function) (rate(meshcache_cache_misses_total[10m])) > 1
          and
          sum by (job, cache, function) (rate(meshcache_cache_misses_total[10m]))
            > 9 * sum by (job, cache, function) (rate(meshcache_cache_hits_total[10m]))
        for: 30m
        labels: {severity: info}
        annotations:
          summary: Fewer than 10 % of reads hit. Check the TTL, and whether keys repeat.

      - alert: MeshcacheLoadsFailing
        expr: |
          sum by (job, cache, function) (rate(meshcache_cache_errors_total[5m]))
            > 0.1 * sum by (job, cache, function) (rate(meshcache_cache_loads_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than one read fails per ten loads. Check the loader's data source.

      - alert: MeshcacheOutdatedValues
        expr: sum by (job, cache, function) (increase(meshcache_cache_audit_mismatches_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: The audit found an outdated value. Look for a missing invalidation.

      - alert: MeshcacheValuesNotStored
        expr: sum by (job, cache, function) (rate(meshcache_cache_unstored_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Loaded values are too large or cannot be encoded. The log says which.

      - alert: MeshcacheStoreTooSmall
        expr: increase(meshcache_store_evicted_unexpired_total[10m]) > meshcache_store_entries
        for: 30m
        labels: {severity: info}
        annotations:
          summary: Evictions replace the whole store within ten minutes. Raise max_bytes.

      - alert: MeshcacheReservedEntriesEvicted
        expr: increase(meshcache_store_evicted_reserved_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A cache that reserves memory is losing entries. The log says which.

      - alert: MeshcacheInvalidationsUndelivered
        expr: meshcache_engine_outbox_pending + meshcache_engine_outbox_hosts_behind > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Other hosts may be serving invalidated values. Run meshcache doctor.

      - alert: MeshcacheHostAlone
        expr: meshcache_engine_seeds_unanswered > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No seed has answered, so this host shares no invalidations. Run meshcache doctor.

      - alert: MeshcacheHostUnreachable
        expr: meshcache_engine_hosts_unreachable > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: This host cannot reach another that is alive. Run meshcache doctor.

      - alert: MeshcacheBackupsIncomplete
        expr: |
          sum by (job) (meshcache_engine_partitions_unprotected)
            / sum by (job) (meshcache_engine_partitions_served) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Some partitions lack a complete backup, so one failure would lose keys. Run meshcache doctor.

      - alert: MeshcacheHostCutOff
        expr: meshcache_engine_cut_off > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: This host has lost all others, and refuses counts, add and locks. Run meshcache doctor there.

      - alert: MeshcacheHostWithdrawn
        expr: meshcache_engine_withdrawn > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: This host kept failing the others, and owns no partitions. Run meshcache doctor.

      - alert: MeshcacheCallsWaiting
        expr: |
          rate(meshcache_slow_owner_total[5m]) + rate(meshcache_slow_reader_total[5m])
            + rate(meshcache_slow_backup_total[5m]) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Calls keep waiting over 0.1 s for another host. meshcache doctor names it.

      - alert: MeshcacheReadsUnanswered
        expr: rate(meshcache_unanswered_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Reads give up on their key's host, which can log users out. Run meshcache doctor.

      - alert: MeshcacheWritesIgnored
        expr: rate(meshcache_unwritten_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Writes do not reach their owner. Run meshcache doctor.

      - alert: MeshcacheMembersFlapping
        expr: increase(meshcache_membership_false_suspicions_total[10m]) > 5 * meshcache_store_processes
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Live members keep missing probes. Check for packet loss and CPU throttling.

      - alert: MeshcacheInternalErrors
        expr: increase(meshcache_store_resets_total[15m]) + increase(meshcache_transport_errors_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A store segment was corrupt, or the I/O thread raised an error. See the log.
