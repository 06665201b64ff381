# Every alert fires for the faulty job, and none for the healthy one.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'meshcache_cache_hits_total{job="healthy"}', values: 0+9000x60}
      - {series: 'meshcache_cache_hits_total{job="faulty"}', values: 0+6x60}
      - {series: 'meshcache_cache_misses_total{job="healthy"}', values: 0+600x60}
      - {series: 'meshcache_cache_misses_total{job="faulty"}', values: 0+600x60}
      - {series: 'meshcache_cache_loads_total{job="healthy"}', values: 0+600x60}
      - {series: 'meshcache_cache_loads_total{job="faulty"}', values: 0+600x60}
      - {series: 'meshcache_cache_errors_total{job="healthy"}', values: 0+6x60}
      - {series: 'meshcache_cache_errors_total{job="faulty"}', values: 0+120x60}
      - {series: 'meshcache_cache_audit_mismatches_total{job="healthy"}', values: 3+0x60}
      - {series: 'meshcache_cache_audit_mismatches_total{job="faulty"}', values: 0+0x30 1+0x30}
      - {series: 'meshcache_cache_unstored_total{job="healthy"}', values: 3+0x60}
      - {series: 'meshcache_cache_unstored_total{job="faulty"}', values: 0+1x60}
      - {series: 'meshcache_store_evicted_unexpired_total{job="healthy"}', values: 0+10x60}
      - {series: 'meshcache_store_evicted_unexpired_total{job="faulty"}', values: 0+200x60}
      - {series: 'meshcache_store_evicted_reserved_total{job="healthy"}', values: 3+0x60}
      - {series: 'meshcache_store_evicted_reserved_total{job="faulty"}', values: 0+1x60}
      - {series: 'meshcache_store_entries{job="healthy"}', values: 1000+0x60}
      - {series: 'meshcache_store_entries{job="faulty"}', values: 1000+0x60}
      - {series: 'meshcache_store_processes{job="healthy"}', values: 4+0x60}
      - {series: 'meshcache_store_processes{job="faulty"}', values: 4+0x60}
      - {series: 'meshcache_store_resets_total{job="healthy"}', values: 0+0x60}
      - {series: 'meshcache_store_resets_total{job="faulty"}', values: 0+0x55 1+0x5}
      - {series: 'meshcache_transport_errors_total{job="healthy"}', values: 0+0x60}
      - {series: 'meshcache_transport_errors_total{job="faulty"}', values: 0+0x60}
      - {series: 'meshcache_engine_outbox_pending{job="healthy"}', values: 0+0x58 5 5}
      - {series: 'meshcache_engine_outbox_pending{job="faulty"}', values: 5+0x60}
      - {series: 'meshcache_engine_outbox_hosts_behind{job="healthy"}', values: 0+0x60}
      - {series: 'meshcache_engine_outbox_hosts_behind{job="faulty"}', values: 0+0x60}
      - {series: 'meshcache_unwritten_total{job="healthy"}', values: 0+0x58 5 5}
      - {series: 'meshcache_unwritten_total{job="faulty"}', values: 0+5x60}
      - {series: 'meshcache_membership_false_suspicions_total{job="healthy"}', values: 0+1x60}
      - {series: 'meshcache_membership_false_suspicions_total{job="faulty"}', values: 0+4x60}
      - {series: 'meshcache_engine_seeds_unanswered{job="healthy"}', values: 0+0x58 1 1}
      - {series: 'meshcache_engine_seeds_unanswered{job="faulty"}', values: 1+0x60}
      - {series: 'meshcache_engine_hosts_unreachable{job="healthy"}', values: 0+0x58 1 1}
      - {series: 'meshcache_engine_hosts_unreachable{job="faulty"}', values: 1+0x60}
      - {series: 'meshcache_engine_partitions_served{job="healthy"}', values: 100+0x60}
      - {series: 'meshcache_engine_partitions_served{job="faulty"}', values: 100+0x60}
      - {series: 'meshcache_engine_partitions_unprotected{job="healthy"}', values: 0+0x58 50 50}
      - {series: 'meshcache_engine_partitions_unprotected{job="faulty"}', values: 1+0x60}
      - {series: 'meshcache_engine_cut_off{job="healthy"}', values: 0+0x58 1 1}
      - {series: 'meshcache_engine_cut_off{job="faulty"}', values: 1+0x60}
      - {series: 'meshcache_engine_withdrawn{job="healthy"}', values: 0+0x58 1 1}
      - {series: 'meshcache_engine_withdrawn{job="faulty"}', values: 1+0x60}
      - {series: 'meshcache_slow_owner_total{job="healthy"}', values: 0+1x60}
      - {series: 'meshcache_slow_owner_total{job="faulty"}', values: 0+1x60}
      - {series: 'meshcache_slow_reader_total{job="healthy"}', values: 0+0x60}
      - {series: 'meshcache_slow_reader_total{job="faulty"}', values: 0+9x60}
      - {series: 'meshcache_slow_backup_total{job="healthy"}', values: 0+0x60}
      - {series: 'meshcache_slow_backup_total{job="faulty"}', values: 0+0x60}
      - {series: 'meshcache_unanswered_total{job="healthy"}', values: 0+0x58 5 5}
      - {series: 'meshcache_unanswered_total{job="faulty"}', values: 0+5x60}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{job="faulty"}', value: 17}
