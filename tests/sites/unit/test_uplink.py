import unittest

from generator import draw_site
from uplink import VNET_HEADER_BYTES, Direction

# One packet occupies this link for a millisecond.
SITE = draw_site(1, {"uplink": 12, "round_trip_ms": 100, "queue_ms": 200})
PACKET = bytes(VNET_HEADER_BYTES + 1500)


class UplinkTest(unittest.TestCase):
    def test_burst_is_delayed_paced_and_cut_to_the_queue(self) -> None:
        link = Direction(SITE, 0)
        for _ in range(1000):
            link.send(PACKET, 0)
        self.assertEqual(len(list(link.arrivals(0.05))), 0)
        self.assertEqual(len(list(link.arrivals(0.1005))), 50)
        self.assertAlmostEqual(len(list(link.arrivals(10))), 150, delta=1)

    def test_lossy_link_drops_its_share(self) -> None:
        link = Direction(SITE, 1)
        for second in range(10_000):
            link.send(PACKET, second)
        self.assertAlmostEqual(len(link.in_flight), 9900, delta=10)

    def test_each_segment_of_a_large_packet_counts_its_headers(self) -> None:
        link = Direction(SITE, 0)
        link.send(PACKET + bytes(2 * 1448), 0)
        self.assertEqual([size for size, _ in link.arrivals(1)], [4500])
