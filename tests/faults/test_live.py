"""Live runs of stored scenarios, generated schedules and controls. See harness/faults/README.md."""

from pathlib import Path

import pytest

from harness.faults.application import add_application
from harness.faults.campaign import explain_failure, find, is_out_of_time, select_schedules
from harness.faults.runner import run
from harness.faults.scenarios import CONTROLS, without_bug
from harness.faults.schedules import Schedule
from harness.faults.service.setup import add_service
from harness.faults.validation import check


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "schedule" in metafunc.fixturenames:
        try:
            options = metafunc.config.option
            schedules = select_schedules(options)
            if command := options.fault_service:
                directory = str(Path(options.fault_service_dir).absolute())
                schedules = add_service(schedules, command, directory, options.fault_shards, options.fault_app)
                for schedule in schedules:
                    check(schedule)
            elif options.fault_app:
                schedules = add_application(schedules, options.fault_app)
        except ValueError as error:
            raise pytest.Collector.CollectError(str(error)) from None
        metafunc.parametrize("schedule", schedules, ids=lambda schedule: schedule.name)


@pytest.fixture
def campaign(pytestconfig: pytest.Config) -> Path:
    return Path(pytestconfig.option.fault_dir)


def require_unused(directory: Path) -> Path:
    """Return `directory`, or fail if it exists, because the run would reuse an earlier run's data and logs."""
    if directory.exists():
        pytest.fail(f"{directory} has an earlier run: remove it, or choose another --fault-dir", pytrace=False)
    return directory


@pytest.mark.live
@pytest.mark.timeout(0)  # a run has a deadline of its own, which grows with its schedule
async def test_schedule_causes_no_violation(schedule: Schedule, campaign: Path, pytestconfig: pytest.Config) -> None:
    if is_out_of_time(schedule, campaign, pytestconfig.option):
        pytest.skip("the campaign's time is over")
    report = await run(require_unused(campaign / schedule.name), schedule, print)
    if not report.passed:
        pytest.fail(explain_failure(report.directory, report.write()), pytrace=False)
    if report.expected_failure:
        pytest.xfail(report.expected_failure)


@pytest.mark.control
@pytest.mark.parametrize("control", CONTROLS, ids=lambda control: control.name)
async def test_checkers_detect_a_deliberate_violation(control: Schedule, campaign: Path) -> None:
    reports = await find(control, require_unused(campaign / "controls" / control.name), print)
    assert reports[-1].passed, reports[-1].problems


@pytest.mark.control
@pytest.mark.parametrize("control", [each for each in CONTROLS if each.bug], ids=lambda control: control.name)
async def test_schedule_for_a_seeded_bug_passes_without_the_bug(control: Schedule, campaign: Path) -> None:
    # A schedule that exposes a seeded bug is also a good test of the unmodified code.
    schedule = without_bug(control)
    report = await run(require_unused(campaign / schedule.name), schedule, print)
    if not report.passed:
        pytest.fail(explain_failure(report.directory, report.write()), pytrace=False)
