"""Scrapes metrics like Prometheus, and evaluates the alert rules in impl/deploy on them with promtool."""

import asyncio
import json
import re
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import aiohttp
from attrs import define, field, frozen
from prometheus_client.parser import text_string_to_metric_families

from harness.cluster.processes import HOST, REPOSITORY, ServerProcess
from harness.cluster.programs import find_program

RULES = REPOSITORY / "impl" / "deploy" / "prometheus-rules.yml"
REPLICAS, HOSTS = "callboard", "callboard-hosts"
"""The jobs that the rules expect."""
LASTING_MIN = 90
"""How many minutes `find_firing` assumes that the metrics stay constant."""
SCRAPE_TIMEOUT_S = 10.0
"""Prometheus's default."""

type Scrape = Mapping[str, float]
"""Sample values at one instant, keyed by metric name and labels."""


@frozen
class Target:
    """A process that Prometheus scrapes."""

    job: str
    instance: str
    port: int

    @classmethod
    def for_replica(cls, server: ServerProcess, instance: str = "") -> Target:
        """Return a replica's target. Pass `instance` to distinguish replicas that share a name."""
        return cls(REPLICAS, instance or server.name, server.ports.metrics)


@frozen
class Alert:
    """An active alert. It is pending until its condition has held for the rule's duration, and then `fires`."""

    name: str
    labels: str
    fires: bool

    def __str__(self) -> str:
        labels = f"{{{self.labels}}}" if self.labels else ""
        return f"{self.name}{labels} {'fires' if self.fires else 'is pending'}"


@define(eq=False)
class Scraper:
    """Collects metrics periodically while `run_in_background` is active.

    Attributes:
        targets: Returns the current targets.
        interval_s: The scrape interval.
        scrapes: The samples collected so far.
    """

    targets: Callable[[], Iterable[Target]]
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
        """Scrape targets independently. A frozen target keeps its last values until its scrape times out."""
        latest: dict[Target, Scrape] = {}
        asked: dict[Target, asyncio.Task[None]] = {}

        async def ask(target: Target) -> None:
            latest[target] = scrape({target.instance: await fetch_metrics(target)}, target.job)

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
        """Return the alerts that are currently pending or firing."""
        return list(await asyncio.to_thread(_evaluate, "ALERTS", list(self.scrapes), self.interval_s))

    async def list_fired(self) -> dict[Alert, int]:
        """Return each alert that has fired, with its start in seconds after the first scrape."""
        first = f'min_over_time(timestamp(ALERTS{{alertstate="firing"}})[1d:{self.interval_s}s])'
        return await asyncio.to_thread(_evaluate, first, list(self.scrapes), self.interval_s)


async def fetch_metrics(target: Target) -> str:
    """Return a target's metrics text, or an empty string if the request fails."""
    url = f"http://{HOST}:{target.port}/metrics"
    with suppress(aiohttp.ClientError, OSError):
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=SCRAPE_TIMEOUT_S)) as session,
            session.get(url, raise_for_status=True) as response,
        ):
            return await response.text()
    return ""


def scrape(texts: Mapping[str, str], job: str = REPLICAS) -> dict[str, float]:
    """Parse each instance's metrics text into samples. Empty text yields only `up` = 0."""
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
    """Return the alerts that would fire if the servers' current metrics persisted."""
    texts = {each.name: "" if each.frozen else await fetch_metrics(Target.for_replica(each)) for each in servers}
    return await asyncio.to_thread(find_firing_after, [scrape(texts)] * (LASTING_MIN + 1))


def find_firing_after(scrapes: Sequence[Scrape]) -> set[str]:
    """Return the alerts that are firing after these scrapes, taken one minute apart."""
    return {each.name for each in _evaluate("ALERTS", scrapes, 60) if each.fires}


def find_ever_firing(scrapes: Sequence[Scrape]) -> set[str]:
    """Return the alerts that fire at any point during these scrapes, taken one minute apart."""
    return {each.name for each in _evaluate("max_over_time(ALERTS[1d])", scrapes, 60) if each.fires}


def _evaluate(expression: str, scrapes: Sequence[Scrape], interval_s: int) -> dict[Alert, int]:
    """Return the value of an alert expression at the last scrape.

    promtool cannot query offline data, so this runs a rule test that expects no result and parses the failure.
    """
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
    promtool = find_program("promtool", "install it from a Prometheus release and add it to PATH")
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
