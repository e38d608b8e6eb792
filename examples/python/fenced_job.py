"""Runs a job under a lock and saves its progress. If the worker is paused until it loses the lock,
another worker continues the job, and the first one can no longer overwrite the progress.

Usage: python fenced_job.py [JOB [STEPS]]
"""

import sys
import time

import hearth


def main(job="report", steps="100"):
    # A crashed or paused worker loses the lock after the TTL.
    with hearth.Client() as client, client.lock(job, ttl=10) as lock:
        print(f"acquired {job} with token {lock.token}", flush=True)
        # Read the progress only now, when the previous holder can no longer change it.
        progress = client.get(f"{job}/progress")
        done = int(progress.value) if progress else 0
        for step in range(done + 1, int(steps) + 1):
            # The work. A successor repeats a step that was not saved. Pass the token to external
            # systems, which must reject a token that is lower than the highest they have seen.
            time.sleep(0.25)
            try:
                # Checking `lock.lost` is not enough: the process can be paused right after it.
                # With a fence, the cluster checks the lock and applies the write atomically.
                client.put(f"{job}/progress", str(step), fence=lock)
            except hearth.HearthError as error:
                if error.code == "lock_lost":
                    sys.exit(f"step {step} was rejected: the lock is lost")
                raise
            print(f"saved step {step}", flush=True)
    print(f"{job} is complete")


if __name__ == "__main__":
    main(*sys.argv[1:])
