import unittest
from statistics import mean, median

from generator import CHOICES, WIRELESS, connection_rate, draw_site
from workload import needed, updates

SITES = [draw_site(seed, {}) for seed in range(1, 501)]


class GeneratorTest(unittest.TestCase):
    def test_same_seed_draws_same_site(self) -> None:
        self.assertEqual(draw_site(1, {}), SITES[0])
        self.assertEqual(needed(SITES[0], 1, 2), needed(SITES[0], 1, 2))

    def test_values_stay_in_their_ranges(self) -> None:
        for site in SITES:
            with self.subTest(site.seed):
                self.assertTrue(2 <= site.uplink <= 200 and 10 <= site.round_trip_ms <= 600 and site.loss_percent <= 1)
                self.assertIn(site.servers, range(2) if site.workstations else range(1, 5))
                self.assertIn(site.clients, range(3, 11) if site.workstations else range(1, 13))
                self.assertTrue(all(link >= site.uplink for link in site.server_links))
                self.assertGreaterEqual(site.days, 2)

    def test_indexes_take_up_to_fifteen_seconds(self) -> None:
        seconds = [s.index_bytes / connection_rate(s.uplink, s.round_trip_ms, s.loss_percent) for s in SITES]
        self.assertTrue(min(seconds) < 1 and 14 < max(seconds) < 15.1)

    def test_first_forty_seeds_cover_every_feature(self) -> None:
        sites = SITES[:40]
        for name, choices in CHOICES.items():
            self.assertEqual({getattr(site, name) for site in sites}, set(choices))
        for name in "loss_percent", "neighbour", "workstations", "servers", "full", "slow_mirror", "pdiffs":
            self.assertEqual({bool(getattr(site, name)) for site in sites}, {False, True}, name)
        self.assertTrue(any(WIRELESS in site.client_links for site in sites))

    def test_override_changes_only_dependent_values(self) -> None:
        site = draw_site(1, {"clients": 7, "hooks": False})
        self.assertEqual((site.hooks, len(site.client_links)), ([False] * 7, 7))
        self.assertEqual((site.uplink, site.fault), (SITES[0].uplink, SITES[0].fault))

    def test_invalid_override_is_refused(self) -> None:
        for name, value in ("colour", 1), ("uplink", 0), ("full", "no"), ("fault", "fire"), ("hooks", [True] * 99):
            with self.assertRaisesRegex(ValueError, name):
                draw_site(1, {name: value})

    def test_package_sizes_have_a_long_tail(self) -> None:
        sizes = [package.size for package in updates(draw_site(1, {"packages": 100, "upgrade_bytes": 10**8}), 1)]
        self.assertAlmostEqual(sum(sizes), 10**8, delta=1000)
        self.assertGreater(mean(sizes), 5 * median(sizes))

    def test_client_that_cancels_catches_up_on_the_next_day(self) -> None:
        site = draw_site(1, {"fault": "cancel", "fault_target": 0})
        newest = {package.name: package for package in updates(site, 1) + updates(site, 2)}
        self.assertCountEqual(needed(site, 0, 2), newest.values())
