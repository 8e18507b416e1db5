groups:
  - name: fencedlock
    rules:
      - alert: LockLost
        expr: increase(fencedlock_lost_total[10m]) > 0
        annotations:
          summary: A lease ended under its holder. The log says why. Review writes without a fence.
      - alert: LockRenewalsFail
        expr: increase(fencedlock_renewal_failures_total[2m]) > 1
        annotations:
          summary: The lock server does not renew leases. Run fencedlock doctor.
      - alert: LockWaitIsLong
        expr: fencedlock_oldest_wait_seconds{kind!="election"} > 60
        annotations:
          summary: Somebody has waited for a minute. fencedlock top tells for whom.
      - alert: LockAbandoned
        expr: increase(fencedlock_abandoned_total[10m]) > 0
        annotations:
          summary: A holder did not release its lock, and may have left work half done.
      - alert: StaleTokenRefused
        expr: increase(fencedlock_stale_tokens_total[10m]) > 0
        annotations:
          summary: A fence has refused a late holder. If new tokens are refused too, see raise_floor.
