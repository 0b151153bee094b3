"""Scrapes processes as Prometheus does, and asks Prometheus's own rule engine (promtool) which of the alerts in
impl/deploy fire on these metrics."""

from __future__ import annotations

import asyncio
import json
import re
import ssl
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TypeAlias

import aiohttp
from attrs import define, field, frozen
from prometheus_client.parser import text_string_to_metric_families

from harness.cluster.processes import HOST, REPOSITORY, ServerProcess
from harness.cluster.programs import find_program

RULES = REPOSITORY / "impl" / "deploy" / "prometheus-rules.yml"
REPLICAS, HOSTS = "callboard", "callboard-hosts"
"""The jobs that the rules expect."""
LASTING_MIN = 90
"""How long `find_firing` takes metrics to stay as they are."""
SCRAPE_TIMEOUT_S = 10.0
"""Prometheus's default."""

Scrape: TypeAlias = Mapping[str, float]
"""The values of one moment, by name with labels."""


@frozen
class Target:
    """A process that Prometheus scrapes."""

    job: str
    instance: str
    port: int

    @classmethod
    def for_replica(cls, server: ServerProcess, instance: str = "") -> Target:
        """The target of a replica. `instance`: if replicas of two groups have one name."""
        return cls(REPLICAS, instance or server.name, server.ports.metrics)


@frozen
class Alert:
    """An alert whose condition holds. `fires`: it has held as long as the rule demands; else the alert is pending."""

    name: str
    labels: str
    fires: bool

    def __str__(self) -> str:
        labels = f"{{{self.labels}}}" if self.labels else ""
        return f"{self.name}{labels} {'fires' if self.fires else 'is pending'}"


@define(eq=False)
class Scraper:
    """Scrapes the `targets()` of each moment every `interval_s`, while `run_in_background`. `tls`: of a client that may
    read."""

    targets: Callable[[], Iterable[Target]]
    tls: ssl.SSLContext | None = None
    interval_s: int = 2
    scrapes: list[dict[str, float]] = field(init=False, factory=list)

    @asynccontextmanager
    async def run_in_background(self) -> AsyncIterator[Scraper]:
        """Scrape in the background while the body runs."""
        scraping = asyncio.ensure_future(self._scrape())
        try:
            yield self
        finally:
            scraping.cancel()
            with suppress(asyncio.CancelledError):
                await scraping

    async def _scrape(self) -> None:
        """Each target has its own pace, so that a frozen one keeps its last values only until its scrape fails."""
        latest: dict[Target, Scrape] = {}
        asked: dict[Target, asyncio.Task[None]] = {}

        async def ask(target: Target) -> None:
            latest[target] = scrape({target.instance: await fetch_metrics(target, self.tls)}, target.job)

        began_s = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            while True:
                targets = list(self.targets())
                for target in targets:
                    if target not in asked or asked[target].done():
                        asked[target] = tasks.create_task(ask(target))
                await asyncio.sleep(began_s + self.interval_s * (len(self.scrapes) + 1) - time.monotonic())
                self.scrapes.append({name: value for each in targets for name, value in latest.get(each, {}).items()})

    async def alerts(self) -> list[Alert]:
        """The alerts that are pending or fire now."""
        return list(await asyncio.to_thread(_evaluate, "ALERTS", list(self.scrapes), self.interval_s))

    async def list_fired(self) -> dict[Alert, int]:
        """The alerts that have fired since the first scrape, and how many seconds after it each began to."""
        first = f'min_over_time(timestamp(ALERTS{{alertstate="firing"}})[1d:{self.interval_s}s])'
        return await asyncio.to_thread(_evaluate, first, list(self.scrapes), self.interval_s)


async def fetch_metrics(target: Target, tls: ssl.SSLContext | None = None) -> str:
    """The metrics that a process serves now; empty if it does not answer."""
    url = f"{'https' if tls else 'http'}://{HOST}:{target.port}/metrics"
    with suppress(aiohttp.ClientError, OSError):
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=SCRAPE_TIMEOUT_S)) as session,
            session.get(url, ssl=tls or True, raise_for_status=True) as response,
        ):
            return await response.text()
    return ""


def scrape(texts: Mapping[str, str], job: str = REPLICAS) -> dict[str, float]:
    """What Prometheus keeps of the answers of processes, by instance; of one that did not answer, only that."""
    asked, found = set(re.findall(r"\w+", RULES.read_text())), {}
    for instance, text in texts.items():
        labels = {"job": job, "instance": instance}
        found[_format_name("up", labels)] = float(bool(text))
        wanted = "".join(line for line, name in re.findall(r"^((\w+).*\n)", text, re.MULTILINE) if name in asked)
        for family in text_string_to_metric_families(wanted):
            for sample in family.samples:
                found[_format_name(sample.name, sample.labels | labels)] = sample.value
    return found


async def find_firing(servers: Iterable[ServerProcess]) -> set[str]:
    """The alerts that fire when the metrics of `servers` stay as they are now."""
    texts = {each.name: "" if each.frozen else await fetch_metrics(Target.for_replica(each)) for each in servers}
    return await asyncio.to_thread(find_firing_after, [scrape(texts)] * (LASTING_MIN + 1))


def find_firing_after(scrapes: Sequence[Scrape]) -> set[str]:
    """The alerts that fire when Prometheus has scraped this, once a minute."""
    return {each.name for each in _evaluate("ALERTS", scrapes, 60) if each.fires}


def find_ever_firing(scrapes: Sequence[Scrape]) -> set[str]:
    """The alerts that fire at any time while Prometheus scrapes this, once a minute."""
    return {each.name for each in _evaluate("max_over_time(ALERTS[1d])", scrapes, 60) if each.fires}


def _evaluate(expression: str, scrapes: Sequence[Scrape], interval_s: int) -> dict[Alert, int]:
    """Evaluate an expression over alerts at the last scrape. promtool has no queries, only tests: this one expects no
    result, and promtool's complaint has the result."""
    inputs = []
    for name in dict.fromkeys(name for each in scrapes for name in each):
        values = [repr(each[name]) if name in each else "_" for each in scrapes]
        ended = (now == "_" and before != "_" for before, now in zip(["_", *values], values, strict=False))
        inputs.append(
            {
                "series": name,
                "values": " ".join("stale" if end else each for each, end in zip(values, ended, strict=True)),
            }
        )
    query = {"expr": expression, "eval_time": f"{max(0, len(scrapes) - 1) * interval_s}s"}
    tests = [{"interval": f"{interval_s}s", "input_series": inputs, "promql_expr_test": [query]}]
    promtool = find_program("promtool", "put one from Prometheus into PATH")
    with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
        json.dump({"rule_files": [str(RULES)], "evaluation_interval": f"{interval_s}s", "tests": tests}, file)
        file.flush()  # JSON is YAML
        result = subprocess.run([promtool, "test", "rules", file.name], capture_output=True, text=True, check=False)
    report, found = result.stdout + result.stderr, {}
    for text, value in re.findall(r"\{([^{}]*alertname=[^{}]*)\} ([\d.E+-]+)", report.rpartition("got:")[2]):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', text))
        name, fires = labels.pop("alertname"), labels.pop("alertstate") == "firing"
        shown = ", ".join(f"{key}={each}" for key, each in labels.items() if key not in {"__name__", "job", "severity"})
        found[Alert(name, shown, fires)] = round(float(value))
    assert found or (result.returncode == 0 and "SUCCESS" in report), report
    return found


def _format_name(name: str, labels: Mapping[str, str]) -> str:
    return f"{name}{{{','.join(f'{key}={json.dumps(value)}' for key, value in sorted(labels.items()))}}}"
