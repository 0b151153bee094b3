"""Runs the race machines of consensus.py."""

from tests.properties.races.consensus import Candidates, EtcdCalls, Reads
from tests.support.races.machine import make_race_test

test_reads_are_linearizable = make_race_test(Reads, scripts=100)


test_etcd_errors_report_possible_effects = make_race_test(EtcdCalls, scripts=50)


test_stale_candidate_lists_are_ignored = make_race_test(Candidates, scripts=20)
