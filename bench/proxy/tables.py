"""Formats the results of the comparison as Markdown tables."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from generator import Sample
from peer_proxies import HAPROXY, NGINX
from rounds import CONTROL, median_interval
from scenarios import Kind, Scenario

CONTROL_TOLERANCE = 0.05

# The value of each proxy in each round.
Rounds = Mapping[str, Sequence[float]]


@dataclass
class Tables:
    # The names of Orca's variants without the control, and of all proxies.
    variants: Sequence[str]
    proxies: Sequence[str]
    proxy_cpu: list[list[str]] = field(default_factory=list)
    host_cpu: list[list[str]] = field(default_factory=list)
    latency: list[list[str]] = field(default_factory=list)
    memory: list[list[str]] = field(default_factory=list)
    unreliable: list[str] = field(default_factory=list)

    def add_samples(self, scenario: Scenario, samples: Mapping[str, Sequence[Sample]]) -> None:
        proxy_cpu = {name: [sample.proxy_cpu for sample in rounds] for name, rounds in samples.items()}
        host_cpu = {name: [sample.host_cpu for sample in rounds] for name, rounds in samples.items()}
        cpu_goal = scenario.goal if scenario.kind is Kind.SATURATED else None
        self.proxy_cpu.append(self.row(scenario.title, proxy_cpu, [NGINX, HAPROXY], cpu_goal))
        self.host_cpu.append(self.row(scenario.title, host_cpu, [NGINX, HAPROXY], None))
        self.check_control(f"{scenario.title} (proxy)", proxy_cpu)
        self.check_control(f"{scenario.title} (host)", host_cpu)

        if scenario.kind is Kind.FIXED_RATE:
            self.add_latencies(scenario, samples)

    def add_latencies(self, scenario: Scenario, samples: Mapping[str, Sequence[Sample]]) -> None:
        for percent, goal in ((50, None), (99, scenario.goal)):
            values = {name: [percentile(each.latencies, percent) for each in samples[name]] for name in samples}
            self.latency.append(self.row(f"p{percent} of a round", values, [HAPROXY], goal))
            self.check_control(f"p{percent}", values)

        # The median of the rounds would hide rare stalls.
        pooled = {name: [percentile([x for each in samples[name] for x in each.latencies], 99)] for name in samples}
        self.latency.append(self.row("p99 of all requests", pooled, [HAPROXY], None))

    def add_memory(self, scenario: Scenario, kib: Rounds) -> None:
        self.memory.append([scenario.title, *(f"{kib[name][0]:.2f}" for name in self.proxies), cell(scenario.goal)])

    def row(self, title: str, values: Rounds, peers: Sequence[str], goal: float | None) -> list[str]:
        """The better peer is chosen once. Choosing it in every round would select its most favourable noise."""
        best = min((peer for peer in peers if peer in values), key=lambda peer: median(values[peer]), default=None)
        first, *others = self.variants
        return [
            title,
            *(f"{median(values[name]):.1f}" for name in self.proxies),
            *(format_ratio(values[name], values[best]) if best else "" for name in self.variants),
            *(format_ratio(values[name], values[first]) for name in [*others, CONTROL]),
            cell(goal),
        ]

    def check_control(self, title: str, values: Rounds) -> None:
        if abs(median(ratios(values[CONTROL], values[self.variants[0]])) - 1) > CONTROL_TOLERANCE:
            self.unreliable.append(title)

    def print(self) -> None:
        first, *others = self.variants
        for title, baseline, rows in (
            ("CPU time of the proxy, µs per request", "better peer", self.proxy_cpu),
            ("CPU time of the host, µs per request", "better peer", self.host_cpu),
            ("Latency at the fixed rate, µs", HAPROXY, self.latency),
        ):
            to_peer = [f"{name} / {baseline}" for name in self.variants]
            to_first = [f"{name} / {first}" for name in [*others, CONTROL]]
            print_table([title, *self.proxies, *to_peer, *to_first, "Goal"], rows)
        print_table(["Memory of an idle connection, KiB", *self.proxies, "Goal"], self.memory)

        if self.unreliable:
            print(f"\nThe control differs by more than {CONTROL_TOLERANCE:.0%}: {'; '.join(self.unreliable)}.")


def percentile(values: Sequence[int], percent: int) -> float:
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


def ratios(values: Sequence[float], baseline: Sequence[float]) -> list[float]:
    return [value / base for value, base in zip(values, baseline)]


def format_ratio(values: Sequence[float], baseline: Sequence[float]) -> str:
    within_rounds = ratios(values, baseline)
    low, high = median_interval(within_rounds)
    return f"{median(within_rounds):.2f}" + (f" ({low:.2f} to {high:.2f})" if len(within_rounds) > 1 else "")


def cell(goal: float | None) -> str:
    return "" if goal is None else f"{goal:g}"


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    if rows:
        print(f"\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
        for row in rows:
            print(f"| {' | '.join(row)} |")
