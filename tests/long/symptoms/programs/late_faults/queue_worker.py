"""Waits for jobs in Redis, and logs a lost connection. With the argument `reconnect`, it then connects again."""

import socket
import sys
import time

RECONNECT_INTERVAL_SECONDS = 1


def connect() -> socket.socket:
    while True:
        try:
            return socket.create_connection(("cache", 6379))
        except OSError:
            time.sleep(RECONNECT_INTERVAL_SECONDS)


def wait_for_job(connection: socket.socket) -> None:
    try:
        connection.sendall(b"BLPOP jobs 0\r\n")
        connection.recv(1024)
    except OSError:
        pass
    print("ERROR connection lost", flush=True)


wait_for_job(connect())
while "reconnect" in sys.argv:
    wait_for_job(connect())
time.sleep(3600)
