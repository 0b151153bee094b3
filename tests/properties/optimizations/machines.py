"""Lists the state machines that compare an optimization with its plain version."""

from hypothesis.stateful import RuleBasedStateMachine

from tests.properties.optimizations.liveness import LivenessMachine
from tests.properties.optimizations.releases import ReleaseMachine
from tests.properties.optimizations.reminders import ReminderMachine
from tests.properties.optimizations.reports import ReportMachine
from tests.properties.optimizations.saves import SaveMachine
from tests.properties.optimizations.ticks import TickMachine
from tests.properties.optimizations.timeouts import TimeoutMachine
from tests.properties.optimizations.watches import WatchMachine

MACHINES: dict[str, type[RuleBasedStateMachine]] = {
    "saves": SaveMachine,
    "reports": ReportMachine,
    "releases": ReleaseMachine,
    "timeouts": TimeoutMachine,
    "ticks": TickMachine,
    "reminders": ReminderMachine,
    "liveness": LivenessMachine,
    "watches": WatchMachine,
}
