import unittest
from dataclasses import asdict
from statistics import mean, median

from generator import CHOICES, SHAPE_CHOICES, WIRELESS, connection_rate, draw_site
from metalink import Version, accepted_versions, mirror_order
from workload import needed, updates

SITES = [draw_site(seed, {}) for seed in range(1, 501)]
SHAPED_SITES = [draw_site(seed, {}, has_shapes=True) for seed in range(1, 501)]
# Each shape, with its value in a simple site and a value that forces it.
SHAPES: dict[str, tuple[object, object]] = {
    "repositories": (1, 3),
    "components": (1, 4),
    "metalink": ("none", "ahead"),
    "bad_mirror": ("none", "silent"),
    "redirects": ("none", "all"),
    **dict.fromkeys(["translations", "zchunk", "https", "http2", "parent_proxy", "nodes_forget"], (False, True)),
}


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


class ShapeTest(unittest.TestCase):
    def test_shapes_change_no_other_value(self) -> None:
        for simple, shaped in zip(map(asdict, SITES), map(asdict, SHAPED_SITES)):
            changed = {name for name in simple if simple[name] != shaped[name]}
            self.assertLessEqual(changed, {*SHAPES, "bad_mirror_first", "refresh_only"})

    def test_simple_site_has_no_shape(self) -> None:
        for site in SITES:
            self.assertEqual([getattr(site, name) for name in SHAPES], [simple for simple, _ in SHAPES.values()])
            self.assertFalse(any(site.refresh_only))

    def test_first_forty_seeds_cover_every_shape(self) -> None:
        sites = SHAPED_SITES[:40]
        for name in SHAPES:
            self.assertGreater(len({getattr(site, name) for site in sites}), 1, name)
        self.assertEqual({site.bad_mirror for site in sites}, set(SHAPE_CHOICES["bad_mirror"]))
        self.assertTrue(any(any(site.refresh_only) for site in sites))

    def test_forced_shape_brings_what_it_needs(self) -> None:
        for seed in range(1, 21):
            for name, (_, value) in SHAPES.items():
                site = draw_site(seed, {name: value}, has_shapes=True)
                self.assertEqual(getattr(site, name), value)
                self.assertTrue(site.family == "dnf" or not (site.zchunk or site.metalink != "none"))
                self.assertTrue(site.family == "apt" or not (site.translations or site.components > 1))
                self.assertTrue(site.metalink != "none" or site.bad_mirror == "none")
                self.assertTrue(site.https or not site.http2)

    def test_contradictory_shapes_are_refused(self) -> None:
        contradictions: list[dict[str, object]] = [
            {"zchunk": True, "family": "apt"},
            {"zchunk": True, "translations": True},
            {"http2": True, "https": False},
            {"bad_mirror": "silent", "metalink": "none"},
            {"bad_mirror": "lagging", "metalink": "alternates", "bad_mirror_first": True},
            {"repositories": 5},
        ]
        for overrides in contradictions:
            with self.assertRaises(ValueError, msg=overrides):
                draw_site(1, overrides)

    def test_client_needs_nothing_on_a_refresh_only_day(self) -> None:
        site = draw_site(1, {"days": 2, "refresh_only": [False, True]})
        self.assertEqual([bool(needed(site, 1, day)) for day in (1, 2)], [True, False])

    def test_metalink_accepts_the_published_version(self) -> None:
        old, new = Version(b"old", 1), Version(b"new", 2)
        accepted = {
            kind: accepted_versions(draw_site(1, {"metalink": kind}), [old, new]) for kind in SHAPE_CHOICES["metalink"]
        }
        self.assertEqual((accepted["exact"], accepted["alternates"], accepted["ahead"][1:]), ([new], [new, old], [new]))
        self.assertNotIn(accepted["ahead"][0].repomd, (old.repomd, new.repomd))

    def test_client_without_hooks_has_the_same_mirrors_directly_and_through_its_node(self) -> None:
        site = draw_site(1, {"bad_mirror": "silent", "workstations": False, "clients": 2, "hooks": [True, False]})
        self.assertEqual(mirror_order(site, 1), mirror_order(site, site.clients))
        self.assertNotEqual(mirror_order(site, 0), mirror_order(site, 1))
