# Prometheus rules for a cluster whose members are scraped as job "tripod".
# Each alert describes the client impact and what to check first. Thresholds assume local disks and a single site; raise
# the latency thresholds for multi-site clusters.
groups:
  - name: tripod
    rules:
      - alert: MemberDown
        expr: up{job="tripod"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "The cluster remains available while a majority of voters is up. Check the process and its log."
      - alert: QuorumLost
        expr: sum by (job) (up{job="tripod"}) < (max by (job) (tripod_members{role="voter"}) + 1) / 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "a majority of voters is not reachable"
          description: "Writes and linearizable reads fail until enough members are back."
      - alert: NoLeader
        expr: etcd_server_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: "The member serves only serializable reads. Check its peer connections and the other members."
      - alert: LeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value }} leader changes in 15 minutes"
          description: "Each change blocks writes for up to two election timeouts. Check for slow disks, CPU starvation and network problems."
      - alert: PeerUnreachable
        expr: etcd_network_active_peers == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.Local }} cannot reach {{ $labels.Remote }}"
          description: "If only some pairs are affected, check the network between them."
      - alert: PeerLatency
        expr: histogram_quantile(0.99, sum by (instance, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket[10m]))) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "round trips from {{ $labels.instance }} to {{ $labels.To }} take {{ $value }} s"
          description: "Every write waits for a round trip to a majority of voters."
      - alert: PeerFailures
        expr: rate(etcd_network_peer_sent_failures_total[5m]) > 1 and on (instance, To) label_replace(etcd_network_active_peers == 1, "To", "$1", "Remote", "(.*)")
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "requests from {{ $labels.instance }} to {{ $labels.To }} are failing although the peer is reachable"
          description: "The peer is overloaded or the connection is lossy."
      - alert: WalSyncSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "WAL fsyncs on {{ $labels.instance }} take {{ $value }} s"
          description: "Every write waits for a WAL fsync. Put the WAL on a dedicated disk with power-loss protection."
      - alert: EngineCommitSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "engine commits on {{ $labels.instance }} take {{ $value }} s"
          description: "Engine commits block writes only once tripod_flush_pending_bytes reaches its limit."
      - alert: FlushBehind
        expr: tripod_flush_pending_bytes > 64e6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} bytes on {{ $labels.instance }} are waiting to be flushed"
          description: "The storage engine is falling behind the WAL. Writes stall at 128 MiB."
      - alert: QuotaNear
        expr: etcd_mvcc_db_total_size_in_use_in_bytes > 0.85 * etcd_server_quota_backend_bytes and etcd_server_quota_backend_bytes > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used 85% of its quota"
          description: "At 100% the cluster rejects writes. Compact the history or raise --quota-backend-bytes."
      - alert: LimitNear
        expr: tripod_limit_used_percent >= 85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value }}% of its {{ $labels.limit }} limit"
          description: "At 100% it rejects the requests that need more. See docs/limitations.md."
      - alert: PrefixQuotaNear
        expr: tripod_quota_used{prefix!=""} >= 0.85 * tripod_quota_limit
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the prefix {{ $labels.prefix }} has used 85% of its quota of {{ $labels.resource }}"
          description: "At 100% its writes are rejected. See docs/runbooks/quotas.md."
      - alert: DiskNearlyFull
        expr: tripod_disk_free_bytes < 1024 * 1024 * 1024 or predict_linear(tripod_disk_free_bytes[6h], 86400) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} has less than 1 GiB free, or will be full within a day"
          description: "The member stops once it is full. Free space, or compact and defragment the store."
      - alert: NoSpace
        expr: tripod_alarms{type="NOSPACE"} > 0
        labels: {severity: critical}
        annotations:
          summary: "storage quota exceeded: the cluster is rejecting writes"
          description: "Compact, or raise the quota, then clear the alarm with alarm disarm."
      - alert: RequestsOverLimit
        expr: increase(tripod_limit_rejections_total{limit!="quota"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected requests over the {{ $labels.limit }} limit"
          description: "The requests changed nothing. See docs/limitations.md for each limit."
      - alert: Corrupt
        expr: tripod_alarms{type="CORRUPT"} > 0
        labels: {severity: critical}
        annotations:
          summary: "data is inconsistent across members"
          description: "Compare HashKV of the members, replace the one that differs, then clear the alarm."
      # An outage of the remote site fires one of the next three.
      - alert: SiteRefusesWrites
        expr: max by (job) (tripod_site_refuses_writes) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "the cluster refuses writes, because the remote site does not confirm them"
          description: "Bring the remote site back. If it is down and has not been promoted, run tripod center go-alone."
      - alert: SiteAlone
        expr: max by (job) (tripod_alarms{type="ALONE"}) > 0 unless on (job) tripod_site_refuses_writes > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the primary site acknowledges writes alone"
          description: "Its loss would lose them, and the remote site cannot take over by itself. Run tripod center status to find the failed members or links."
      - alert: RemoteSiteUnavailable
        expr: >-
          max by (job) (tripod_alarms{type="REMOTE"}) > 0
          unless on (job) (tripod_alarms{type="ALONE"} > 0 or tripod_site_refuses_writes > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the remote site is not confirming writes"
          description: "New quorum writes exist at one site only. Run tripod center status to find the failed members or links."
      - alert: TiebreakerUnusable
        expr: min by (job) (tripod_tiebreaker_usable) == 0 or max by (job) (tripod_alarms{type="TIEBREAKER"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "members cannot use the tiebreaker"
          description: "Writes go on, but the loss of a site may now need an operator. tripod center status names the members and the cause."
      - alert: SitePromoted
        expr: tripod_alarms{type="PROMOTED"} > 0
        labels: {severity: warning}
        annotations:
          summary: "the cluster runs on the promoted remote site"
          description: "New writes exist at one site only. Run tripod center failback once the primary site is back."
      - alert: BackupTooOld
        # The second condition also holds while no leader can raise the alarm.
        expr: tripod_alarms{type="BACKUP"} > 0 or time() - tripod_backup_last_success_timestamp_seconds > tripod_backup_max_age_seconds > 0 and tripod_backup_last_success_timestamp_seconds > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the newest verified backup is too old"
          description: "Search the members' logs for 'backup failed'. See docs/runbooks/backup.md."
      - alert: BackupFailed
        expr: increase(tripod_backup_attempts_total{result="failure"}[2h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "a backup failed on {{ $labels.instance }}"
          description: "Another member takes over if it can. Search this member's log for 'backup failed'."
      - alert: BackupCleanupFailed
        expr: increase(tripod_backup_cleanup_failures_total[2h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot delete expired or interrupted backups"
          description: "The target will fill up. Check that the member may delete from it."
      - alert: MixedBuilds
        expr: count by (job) (count by (job, version) (tripod_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "members have run {{ $value }} different builds for a day"
          description: "Finish the upgrade or roll it back. tripod center status names the member to restart next."
      - alert: ClusterVersionHeldBack
        expr: max by (job) (tripod_cluster_version) < max by (job) (tripod_build_format_version)
        for: 7d
        labels: {severity: warning}
        annotations:
          summary: "the cluster version has stayed at {{ $value }} for a week after an upgrade"
          description: "Features of the new version are off. Remove cluster-version-max, and upgrade or remove any old member."
      - alert: ProposalsFailed
        expr: rate(etcd_server_proposals_failed_total[15m]) * 900 > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} proposals failed on {{ $labels.instance }} in 15 minutes"
          description: "Check for leader changes, quorum loss or an overloaded member."
      - alert: ProposalsPending
        expr: etcd_server_proposals_pending > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} proposals are pending on {{ $labels.instance }}"
          description: "The write rate exceeds the disk throughput of the quorum."
      - alert: HighNumberOfFailedGRPCRequests
        expr: >-
          sum by (instance, grpc_service, grpc_method)
          (rate(grpc_server_handled_total{grpc_code=~"Unknown|Unavailable|Internal|DataLoss|DeadlineExceeded"}[5m]))
          / sum by (instance, grpc_service, grpc_method) (rate(grpc_server_handled_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.grpc_method }} requests are failing on {{ $labels.instance }}"
          description: "Check the gRPC code: Unavailable indicates leader loss, DeadlineExceeded an overloaded member."
      - alert: EncryptionKeyError
        expr: tripod_encryption_key_error == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use its encryption key file"
          description: "The member cannot start the Kubernetes API until the file is fixed. See runbooks/encryption.md."
      - alert: EncryptedValuesUnreadable
        expr: tripod_encryption_values{state="unreadable"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot decrypt {{ $value }} Secrets or private keys"
          description: "The member's log names them and the missing key. See runbooks/encryption.md."
      - alert: EncryptionIncomplete
        expr: >-
          tripod_encryption_key_pending == 1
          or (tripod_encryption_values{state=~"old_key|plaintext"} > 0 and on (instance) tripod_encryption_enabled == 1)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "not all Secrets on {{ $labels.instance }} are encrypted with its newest key"
          description: "Run 'tripod encryption status' to find the member that holds the rotation back."
      - alert: AuditEventsDropped
        expr: increase(apiserver_audit_error_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping audit events"
          description: "The disk of the audit log is full or too slow. See docs/runbooks/audit.md."
      - alert: WatchersBehind
        expr: tripod_watch_lag_revisions > 10000 or etcd_debugging_mvcc_pending_events_total > 100000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "watchers on {{ $labels.instance }} are lagging"
          description: "Clients read too slowly, or a front-end thread is starved."
      - alert: CertificateExpiresSoon
        expr: >-
          tripod_certificate_expiry_timestamp_seconds - time() < 30 * 86400
          unless (tripod_certificate_renewal_timestamp_seconds + tripod_certificate_expiry_timestamp_seconds) / 2 > time()
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} of {{ $labels.instance }} expires within 30 days"
          description: "Run tripod center status for the next command, or see docs/runbooks/certificates.md."
      - alert: CertificateAboutToExpire
        expr: >-
          tripod_certificate_expiry_timestamp_seconds - time() < 7 * 86400
          unless (tripod_certificate_renewal_timestamp_seconds + tripod_certificate_expiry_timestamp_seconds) / 2 > time()
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.name }} of {{ $labels.instance }} expires within 7 days"
          description: "Run tripod center status for the next command, or see docs/runbooks/certificates.md."
      - alert: KubernetesRotationUnfinished
        expr: tripod_kubernetes_rotation_in_progress == 1
        for: 24h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been rotating {{ $labels.key }} for a day"
          description: "The old key is still trusted. Run tripod rotate status for the next command."
      - alert: CertificateReloadFailed
        expr: tripod_certificate_reload_errors > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot load its certificate or token key files"
          description: "It uses the previous ones, but cannot restart. Its log names the file; install it again."
      - alert: FdExhaustionClose
        expr: process_open_fds / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used 80% of its file descriptors"
          description: "Raise the limit. A member that runs out of file descriptors cannot accept connections."
