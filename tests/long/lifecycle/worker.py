"""The queue worker. A job stays in Redis until its result is in PostgreSQL, so the worker can stop at any time."""

import socket
import sys
import time

from stores import CONNECTION_ERRORS, RECONNECT_PAUSE_SECS, queue, sql, version

CODE = "@CODE@"
POLL_SECS = 5


def process_job() -> None:
    job = queue("BRPOPLPUSH", "jobs", "jobs", POLL_SECS)
    # A version job names the workers that must leave it to the others.
    if job is None or socket.gethostname() in job:
        return

    if job.isdecimal():
        sql("INSERT INTO results VALUES (%s) ON CONFLICT DO NOTHING", job)
    else:
        queue("RPUSH", job, version(CODE))
    queue("LREM", "jobs", 0, job)


while True:
    try:
        process_job()
    except CONNECTION_ERRORS + (OSError,) as error:
        print(f"job postponed: {error}", file=sys.stderr)
        time.sleep(RECONNECT_PAUSE_SECS)
