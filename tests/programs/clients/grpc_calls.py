"""A gRPC server and its client, both by the gRPC project's own library, to be put before and behind the proxy.

    grpc_calls.py serve ADDRESS               until SIGTERM; then calls in progress end, and no new one is taken
    grpc_calls.py check TARGET                one call of each kind; ends with 1 and says what was wrong
    grpc_calls.py load TARGET RATE SECONDS    at most RATE calls per second; prints their results as JSON

The client takes `--host NAME` if the target does not say the name, and `--ca FILE` for TLS. Needs Debian's `python3-grpcio`, or `grpcio`
from PyPI. There are no generated messages: they are bytes.
"""

import argparse
import collections
import json
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent import futures

import grpc

SERVICE = "orca.test.Calls"
# Longer than anything takes that goes right.
DEADLINE = 20
# On a machine that is too slow for the rate, an unlimited backlog would exceed the deadline.
CALLS_IN_FLIGHT_MAX = 32
OPTIONS = [("grpc.max_receive_message_length", 16 << 20), ("grpc.max_send_message_length", 16 << 20)]


class Calls:
    """What the server does. It remembers which calls their clients gave up."""

    def __init__(self):
        self.given_up = threading.Semaphore(0)

    def echo(self, request, context):
        said = dict(context.invocation_metadata())
        context.send_initial_metadata([("x-began", "1")])
        context.set_trailing_metadata([("x-name", said.get("x-name", "")), ("x-sum-bin", bytes(range(256)))])
        return request

    def fail(self, request, context):
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, "100 % für nichts\n")

    def count(self, request, context):
        for number in range(int(request)):
            yield str(number).encode()

    def add(self, requests, context):
        return str(sum(len(request) for request in requests)).encode()

    def answer_each(self, requests, context):
        for request in requests:
            yield request.upper()

    def never(self, request, context):
        """Says one thing, and waits for its client to leave."""
        left = threading.Event()
        context.add_callback(left.set)
        # The library does not resume this generator if the call is cancelled while the message is being sent.
        context.add_callback(self.given_up.release)
        yield b"began"
        left.wait(3 * DEADLINE)

    def ignore(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        """Reads nothing, and waits for its client to leave."""
        left = threading.Event()
        if context.add_callback(left.set):
            left.wait(3 * DEADLINE)
        return b""

    def was_given_up(self, request, context):
        return b"yes" if self.given_up.acquire(timeout=0.1) else b"no"

    def handlers(self):
        return {
            "Echo": grpc.unary_unary_rpc_method_handler(self.echo),
            "Fail": grpc.unary_unary_rpc_method_handler(self.fail),
            "Count": grpc.unary_stream_rpc_method_handler(self.count),
            "Add": grpc.stream_unary_rpc_method_handler(self.add),
            "AnswerEach": grpc.stream_stream_rpc_method_handler(self.answer_each),
            "Never": grpc.unary_stream_rpc_method_handler(self.never),
            "Ignore": grpc.stream_unary_rpc_method_handler(self.ignore),
            "WasGivenUp": grpc.unary_unary_rpc_method_handler(self.was_given_up),
        }


def serve(address):
    server = grpc.server(futures.ThreadPoolExecutor(max_workers=64), options=OPTIONS)
    # A `HealthCheckResponse` that says SERVING.
    health = {"Check": grpc.unary_unary_rpc_method_handler(lambda request, context: b"\x08\x01")}
    server.add_generic_rpc_handlers(
        [
            grpc.method_handlers_generic_handler(SERVICE, Calls().handlers()),
            grpc.method_handlers_generic_handler("grpc.health.v1.Health", health),
        ]
    )
    port = server.add_insecure_port(address)
    is_to_end = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_to_end.set())
    server.start()
    print(port, flush=True)
    is_to_end.wait()
    server.stop(grace=DEADLINE).wait()


def connect(arguments):
    options = list(OPTIONS)
    if arguments.host:
        options += [("grpc.default_authority", arguments.host), ("grpc.ssl_target_name_override", arguments.host)]
    if arguments.ca is None:
        return grpc.insecure_channel(arguments.target, options)
    with open(arguments.ca, "rb") as file:
        return grpc.secure_channel(arguments.target, grpc.ssl_channel_credentials(file.read()), options)


def path(method):
    return f"/{SERVICE}/{method}"


def equal(what, found, expected):
    if found != expected:
        raise AssertionError(f"{what}: {found!r} instead of {expected!r}")


def check(channel):
    echo = channel.unary_unary(path("Echo"))
    answer, call = echo.with_call(b"a", timeout=DEADLINE, metadata=[("x-name", "ann")])
    trailers = dict(call.trailing_metadata())
    equal("one answer", answer, b"a")
    equal("metadata before it", dict(call.initial_metadata()).get("x-began"), "1")
    equal("metadata behind it", (trailers["x-name"], trailers["x-sum-bin"]), ("ann", bytes(range(256))))

    large = bytes(5 << 20)
    equal("a large message", echo(large, timeout=DEADLINE), large)
    equal("a compressed one", echo(large, timeout=DEADLINE, compression=grpc.Compression.Gzip), large)
    many = [echo.future(str(number).encode(), timeout=DEADLINE) for number in range(300)]
    equal("many at once", [call.result() for call in many], [str(number).encode() for number in range(300)])

    try:
        channel.unary_unary(path("Fail"))(b"", timeout=DEADLINE)
        raise AssertionError("a failure was not told")
    except grpc.RpcError as error:
        equal("a failure", (error.code(), error.details()), (grpc.StatusCode.FAILED_PRECONDITION, "100 % für nichts\n"))

    count = channel.unary_stream(path("Count"))
    equal("a stream of answers", len(list(count(b"1000", timeout=DEADLINE))), 1000)
    add = channel.stream_unary(path("Add"))
    equal("a stream of questions", add((bytes(10_000) for _ in range(500)), timeout=DEADLINE), b"5000000")

    # Each question waits for the answer to the one before: nothing may be kept back on either way.
    answers_go_on = threading.Semaphore(1)

    def questions():
        for number in range(100):
            answers_go_on.acquire(timeout=DEADLINE)
            yield f"q{number}".encode()

    answered = 0
    for answer in channel.stream_stream(path("AnswerEach"))(questions(), timeout=DEADLINE):
        equal("an answer in a conversation", answer, f"Q{answered}".encode())
        answered += 1
        answers_go_on.release()
    equal("a conversation", answered, 100)

    never, ask = channel.unary_stream(path("Never")), channel.unary_unary(path("WasGivenUp"))

    def was_given_up():
        """Asks until the server that had the call is asked: there may be several."""
        until = time.monotonic() + DEADLINE
        while time.monotonic() < until:
            if ask(b"", timeout=DEADLINE) == b"yes":
                return True
        return False

    call = never(b"", timeout=3 * DEADLINE)
    equal("the beginning of a stream", next(call), b"began")
    call.cancel()
    equal("the server hears of a cancelled call", was_given_up(), True)

    # A call that expires before the server has started it tests nothing, so the next one gets more time.
    received, timeout = [], 0.5
    while not received and timeout < DEADLINE:
        try:
            for message in never(b"", timeout=timeout):
                received.append(message)
            raise AssertionError("a deadline was not kept")
        except grpc.RpcError as error:
            equal("a deadline", error.code(), grpc.StatusCode.DEADLINE_EXCEEDED)
        timeout *= 2
    equal("the server hears of a deadline", was_given_up(), True)

    check_cancellations(channel)
    check_stalled_uploads(channel)


def check_cancellations(channel: grpc.Channel) -> None:
    """Bursts of cancelled calls do not end another call on the same connection."""
    finished = threading.Event()

    def messages() -> Iterator[bytes]:
        yield b"a"
        finished.wait(3 * DEADLINE)
        yield b"b"

    unrelated = channel.stream_stream(path("AnswerEach"))(messages(), timeout=3 * DEADLINE)
    equal("a call before cancellations", next(unrelated), b"A")
    echo = channel.unary_unary(path("Echo"))
    ignore = channel.stream_unary(path("Ignore"))
    for _ in range(40):
        # Each open call occupies one of a server's 64 threads.
        calls = [ignore.future(iter([b"a"]), timeout=DEADLINE) for _ in range(25)]
        # If a call is cancelled before its headers are sent, the library resets a stream that it has not opened, which
        # is a connection error (RFC 9113, section 6.4). The response to a later call shows that they were sent.
        echo(b"a", timeout=DEADLINE)
        equal("open calls that are cancelled", [call.cancel() for call in calls], [True] * len(calls))

    equal("a call after cancellations", echo(b"a", timeout=DEADLINE), b"a")
    finished.set()
    equal("a call during cancellations", list(unrelated), [b"B"])


def check_stalled_uploads(channel: grpc.Channel) -> None:
    """Uploads that the server does not read block no other call on the same connection."""
    sent = 0

    def chunks() -> Iterator[bytes]:
        nonlocal sent
        for _ in range(1000):
            sent += 1
            yield bytes(64 << 10)

    stalled = [channel.stream_unary(path("Ignore")).future(chunks(), timeout=3 * DEADLINE) for _ in range(6)]
    echo, message = channel.unary_unary(path("Echo")), bytes(200_000)
    calls_since_stall = 0
    while calls_since_stall < 20:
        before = sent
        equal("a call beside stalled uploads", echo(message, timeout=DEADLINE) == message, True)
        calls_since_stall = calls_since_stall + 1 if sent == before else 0

    equal("stalled uploads that are still open", [call.cancel() for call in stalled], [True] * 6)


def load(channel, rate, seconds):
    """Sends each call when it is due, unless too many are in flight."""
    echo, ended = channel.unary_unary(path("Echo")), collections.Counter()
    took, calls, began = [], [], time.monotonic()
    permits = threading.Semaphore(CALLS_IN_FLIGHT_MAX)

    def end(call, sent):
        took.append(time.monotonic() - sent)
        ended[call.code().name] += 1
        permits.release()

    for number in range(int(rate * seconds)):
        time.sleep(max(0, began + number / rate - time.monotonic()))
        permits.acquire()
        call, sent = echo.future(b"a", timeout=DEADLINE), time.monotonic()
        call.add_done_callback(lambda call, sent=sent: end(call, sent))
        calls.append(call)
    for call in calls:
        call.exception()
    deadline = time.monotonic() + DEADLINE
    while sum(ended.values()) < len(calls) and time.monotonic() < deadline:
        time.sleep(0.01)
    took.sort()
    print(json.dumps({"calls": len(calls), "ended": ended, "p99_ms": round(took[len(took) * 99 // 100] * 1000, 1)}))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("serve").add_argument("address")
    for name in ["check", "load"]:
        command = commands.add_parser(name)
        command.add_argument("target")
        if name == "load":
            command.add_argument("rate", type=float)
            command.add_argument("seconds", type=float)
        command.add_argument("--ca")
        command.add_argument("--host")
    arguments = parser.parse_args()
    if arguments.command == "serve":
        return serve(arguments.address)
    with connect(arguments) as channel:
        if arguments.command == "load":
            return load(channel, arguments.rate, arguments.seconds)
        try:
            check(channel)
        except (AssertionError, grpc.RpcError) as error:
            sys.exit(f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    main()
