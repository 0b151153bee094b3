"""The workload of the simulator and the fault suite, as an application would run it under `check_workload`."""

from harness.workloads.idempotent_calls import IdempotentCalls


class Answers(IdempotentCalls):
    required_counts = ("added", "declined", "abandoned", "repeated", "shown")
