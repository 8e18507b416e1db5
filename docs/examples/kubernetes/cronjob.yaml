# Runs report.py under a lock. "Forbid" alone does not cover a job that somebody
# starts by hand, or the same CronJob in a second cluster. deployment.yaml
# shows how to create the Secret.
#
# --no-wait and --conflict-exit-code 0 skip a run successfully if the lock is
# busy. --at-least keeps a cluster that starts later from repeating a short job.
#
# Keep backoffLimit at 0: a retry could find the lock still busy, and report a
# success although the report was never built. If the job is safe to run twice
# and you want retries, remove backoffLimit and all three options.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly-report
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 30
          containers:
            - name: report
              image: registry.example.com/shop:1.0
              command: ["fencedlock", "run", "nightly-report",
                        "--no-wait", "--conflict-exit-code", "0",
                        "--at-least", "5m",
                        "--", "python", "report.py"]
              env:
                - name: FENCEDLOCK_URL
                  valueFrom:
                    secretKeyRef:
                      name: lock-server
                      key: url
