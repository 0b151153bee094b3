"""Starts real monitoring agents that export nothing.

`python -m harness.tools.agents AGENT MODULE [ARGUMENT]...` runs a module under `opentelemetry` or `sentry`.
"""

import json
import logging
import os
import runpy
import sys
from pathlib import Path
from typing import Any

EVENTS_VARIABLE = "SENTRY_EVENTS_FILE"
"""Names a file that receives Sentry's error events, as JSON lines."""


def start_opentelemetry() -> None:
    """Apply every installed instrumentation, as `opentelemetry-instrument` does."""
    from opentelemetry.instrumentation.auto_instrumentation import initialize

    for signal in ("TRACES", "METRICS", "LOGS"):
        os.environ[f"OTEL_{signal}_EXPORTER"] = "none"
    initialize(swallow_exceptions=False)


def start_sentry() -> None:
    """Start Sentry's SDK with tracing, its default integrations, and those for gRPC and logging."""
    import sentry_sdk
    from sentry_sdk.integrations.grpc import GRPCIntegration
    from sentry_sdk.integrations.logging import LoggingIntegration

    class FileTransport(sentry_sdk.Transport):
        def capture_envelope(self, envelope: Any) -> None:
            if (event := envelope.get_event()) and (path := os.environ.get(EVENTS_VARIABLE)):
                with Path(path).open("a", encoding="utf-8") as file:
                    file.write(json.dumps(event) + "\n")

    sentry_sdk.init(
        "http://key@127.0.0.1:1/1",
        transport=FileTransport,
        release="test",  # otherwise each process runs git
        traces_sample_rate=1.0,
        integrations=[GRPCIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    )


AGENTS = {"opentelemetry": start_opentelemetry, "sentry": start_sentry}

if __name__ == "__main__":
    AGENTS[sys.argv.pop(1)]()
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
