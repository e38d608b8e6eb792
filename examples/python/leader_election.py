"""Elects one of several processes to do periodic work. Start it in two terminals.

Usage: python leader_election.py [ELECTION [CANDIDATE]]
"""

import contextlib
import os
import sys

import hearth


def campaign(client, election, candidate):
    print(f"{candidate} is a candidate", flush=True)
    # A crashed leader is replaced after the TTL. Leaving the block lets the next one lead at once.
    with client.campaign(election, candidate, ttl=10) as term:
        print(f"{candidate} leads with token {term.token}", flush=True)
        while not term.lost:
            # The process can be paused and replaced right here. The fence then rejects its write.
            client.put(f"{election}/last-run-by", candidate, fence=term)
            term.wait_lost(1)


def main(election="scheduler", candidate=f"pid-{os.getpid()}"):
    with hearth.Client() as client:
        while True:
            try:
                campaign(client, election, candidate)
            except (hearth.Lost, hearth.Unavailable, hearth.OutcomeUnknown,
                    hearth.Rejected) as error:
                if isinstance(error, hearth.Rejected) and error.code != "lock_lost":
                    raise
                print(f"starting over: {error}", file=sys.stderr)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main(*sys.argv[1:])
