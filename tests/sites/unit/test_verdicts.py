import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

from chart import chart
from experiment import Experiment
from gains import Costs, costs
from generator import WIRELESS, draw_site
from measurements import Measurement, Upgrade
from report import describe_costs, gains_table, summary
from verdicts import CHECKS, Outcome, judge, link_bound
from workload import needed

SITE = draw_site(1, {"workstations": False, "servers": 1, "clients": 1, "fault": "none", "neighbour": False})
OFFICE = replace(SITE, clients=3, client_links=[1000] * 3, hooks=[True] * 3, start="together", delays=[0] * 3)


def office(*times: float) -> Measurement:
    files = [{package.file_name(SITE.family): True for package in needed(OFFICE, client, 1)} for client in range(3)]
    return Measurement(
        [Upgrade(client, 1, seconds, files=files[client]) for client, seconds in enumerate(times)], 10**6
    )


def run(seconds: float = 10, cpu_wait: float = 0, uplink_bytes: int = 10**6, neighbour_rate: int = 100) -> Measurement:
    files = {package.file_name(SITE.family): True for package in needed(SITE, 0, 1)}
    return Measurement([Upgrade(0, 1, seconds, cpu_wait, files=files)], uplink_bytes, neighbour_rate)


def outcome(check: str, *runs: Measurement) -> Outcome:
    return judge(check, SITE, runs, [run()]).outcome


class VerdictTest(unittest.TestCase):
    def test_each_check_fails_just_beyond_its_limit(self) -> None:
        for check, within, beyond in [
            ("once", run(uplink_bytes=1_400_000), run(uplink_bytes=1_400_001)),
            ("time", run(14), run(14.1)),
            ("neighbour", run(neighbour_rate=80), run(neighbour_rate=79)),
        ]:
            self.assertEqual((outcome(check, within), outcome(check, beyond)), (Outcome.PASS, Outcome.FAIL), check)

    def test_one_bad_upgrade_in_any_run_is_not_current(self) -> None:
        good = run().upgrades[0]
        for files in {}, dict.fromkeys(good.files, False), good.files | {"older.deb": True}:
            self.assertEqual(outcome("current", run(), run(), Measurement([replace(good, files=files)])), Outcome.FAIL)
        self.assertEqual(outcome("current", Measurement([replace(good, status=100)])), Outcome.FAIL)
        self.assertEqual(outcome("current", Measurement([replace(good, has_old_metadata=True)])), Outcome.FAIL)

    def test_missed_update_saves_neither_time_nor_bytes(self) -> None:
        for check in "time", "once":
            self.assertEqual(outcome(check, Measurement([Upgrade(0, 1, 1)])), Outcome.NOT_MEASURED)

    def test_cpu_wait_that_could_change_the_verdict_is_not_measured(self) -> None:
        self.assertEqual(outcome("time", run(16, cpu_wait=7)), Outcome.NOT_MEASURED)
        self.assertEqual(outcome("time", run(20, cpu_wait=3)), Outcome.FAIL)
        self.assertEqual(judge("time", SITE, [run(13)], [run(10, cpu_wait=4)]).outcome, Outcome.NOT_MEASURED)
        self.assertEqual(outcome("neighbour", run(10, cpu_wait=9)), Outcome.NOT_MEASURED)

    def test_repeated_runs_count_with_their_median(self) -> None:
        self.assertEqual(outcome("time", run(30), run(12), run(13)), Outcome.PASS)

    def test_one_long_direct_run_does_not_raise_the_limit(self) -> None:
        self.assertEqual(judge("time", SITE, [run(18)], [run(10), run(11), run(17)]).outcome, Outcome.FAIL)

    def test_competing_clients_may_swap_places(self) -> None:
        self.assertEqual(judge("time", OFFICE, [office(30, 10, 20)], [office(10, 20, 30)]).outcome, Outcome.PASS)

    def test_slowdown_of_competing_clients_fails_although_each_is_once_fast_enough(self) -> None:
        orders = (10, 20, 30), (20, 30, 10), (30, 10, 20)
        slow = [office(*(1.5 * seconds for seconds in order)) for order in orders]
        verdict = judge("time", OFFICE, slow, [office(*order) for order in orders])
        self.assertEqual((verdict.outcome, verdict.ratio, verdict.is_uncertain), (Outcome.FAIL, 1.5, False))

    def test_later_clients_do_not_hide_a_slow_first_client(self) -> None:
        verdict = judge("time", replace(OFFICE, start="one-first"), [office(20, 1, 1)], [office(10, 20, 20)])
        self.assertEqual((verdict.outcome, verdict.detail), (Outcome.FAIL, "client0 on day 1: 20.0/10.0 s"))

    def test_gains_separate_the_first_client_from_the_later_ones(self) -> None:
        site = replace(OFFICE, start="one-first")
        own, direct = (
            costs(site, [office(12, 1, 3)]),
            costs(site, [replace(office(10, 20, 20), uplink_bytes=4 * 10**6)]),
        )
        self.assertEqual(own, Costs(1, 12, 2))
        self.assertEqual(costs(OFFICE, [office(12, 1, 2)]), Costs(1, 5, None))
        self.assertIsNone(costs(site, [Measurement(error="no nginx")]))
        self.assertEqual(describe_costs([own, direct, None]), "1.0/4.0/- MB, first 12.0/10.0/- s, later 2.0/20.0/- s")
        self.assertIn(
            "| time of the later clients | 0.10 | 0.10 | - | - |", gains_table("imirror", [[own, direct, None]])
        )

    def test_failed_control_is_an_error(self) -> None:
        for control in Measurement(error="no nginx"), Measurement([Upgrade(0, 1, 1)]):
            self.assertEqual(judge("once", SITE, [run()], [control]).outcome, Outcome.ERROR)

    def test_link_bound_applies_only_between_workstations(self) -> None:
        values = {"workstations": True, "servers": 0, "clients": 3, "start": "together", "client_links": 16}
        site = draw_site(1, values | {"upgrade_bytes": 10**7, "overlap": 1, "index_bytes": 0, "channel": 80})
        self.assertAlmostEqual(link_bound(site, 1, 1), 10, places=1)
        self.assertAlmostEqual(link_bound(replace(site, client_links=[WIRELESS] * 3), 1, 1), 6, places=1)
        self.assertEqual(link_bound(replace(site, start="one-first"), 0, 1), 0)
        self.assertEqual(link_bound(replace(site, servers=1), 1, 1), 0)

    def test_summary_and_chart_show_every_measured_site(self) -> None:
        results = {seed: {"time": judge("time", SITE, [run(10 * seed)], [run()])} for seed in (1, 2, 5)}
        self.assertIn("| time | 1 of 3 | 2.00 | 5.00 | 2 5 |", summary("imirror", results))
        self.assertEqual(len(ElementTree.fromstring(chart(results)).findall(".//{*}circle")), 3)

    def test_only_results_within_the_noise_are_repeated(self) -> None:
        for seconds, expected in (10, []), (30, []), (14.5, ["direct.2", "direct-again.2"]):
            with tempfile.TemporaryDirectory() as directory:
                experiment = Experiment(Path(directory), [], True, CHECKS, 3)
                for planned in experiment.next_runs(SITE):
                    planned.directory.mkdir(parents=True)
                    run(seconds if "again" in planned.directory.name else 10).save(planned.directory)
                self.assertEqual([planned.directory.name for planned in experiment.next_runs(SITE)], expected)
