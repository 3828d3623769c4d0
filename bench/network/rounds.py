"""Interleaves measurements and reports their ratios."""

import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import TypeVar

from host import Failure

CONTROL = "A/A control"

T = TypeVar("T")


@dataclass(frozen=True)
class Schedule:
    rounds: int
    seconds: int
    service_counts: Sequence[int]


def interleave(schedule: Schedule, variants: Mapping[str, Callable[[], float]], control: str) -> dict[str, list[float]]:
    """Measures each variant once per round, in a random order. The variant `control` is measured a second time."""
    return run_rounds(schedule.rounds, {**variants, CONTROL: variants[control]})


def run_rounds(rounds: int, variants: Mapping[str, Callable[[], T]]) -> dict[str, list[T]]:
    results: dict[str, list[T]] = {name: [] for name in variants}
    for _ in range(rounds):
        for name in random.sample(list(variants), len(variants)):
            try:
                results[name].append(variants[name]())
            except Failure as failure:
                raise Failure(f"{name}: {failure}") from failure
    return results


def summary(values: Sequence[float], style: str) -> str:
    return f"{median(values):{style}} ({min(values):{style}} to {max(values):{style}})"


def median_interval(values: Sequence[float]) -> tuple[float, float]:
    """A 95 % confidence interval of the median, by the sign test. With fewer than 9 values, it is their range."""
    ordered, count = sorted(values), len(values)
    skipped, outcomes = 0, 1 + count
    while outcomes * 40 <= 2**count:
        skipped += 1
        outcomes += math.comb(count, skipped + 1)
    return ordered[skipped], ordered[-1 - skipped]


def report(title: str, results: Mapping[str, Sequence[float]], baselines: Sequence[str], style: str = ",.0f") -> None:
    """Prints the median and range of each variant, and of its ratio to each baseline within a round."""
    lines = [f"\n| Path | {title} | {' | '.join(f'Ratio to {name}' for name in baselines)} |"]
    lines.append("|---" * (len(baselines) + 2) + "|")
    for name, values in results.items():
        cells = [name, summary(values, style)]
        for baseline in baselines:
            ratios = [value / base for value, base in zip(values, results[baseline])]
            cells.append("1" if name == baseline else summary(ratios, ".2f"))
        lines.append(f"| {' | '.join(cells)} |")
    print("\n".join(lines), flush=True)
