import unittest

from comparison import Times, compare_sorted


def medians(own: Times, direct: Times) -> list[tuple[float, float]]:
    return [(rank.own, rank.direct) for rank in compare_sorted(own, direct)]


class ComparisonTest(unittest.TestCase):
    def test_fastest_client_is_compared_with_fastest_direct_client(self) -> None:
        self.assertEqual(medians([[9, 1, 5]], [[2, 10, 6]]), [(1, 2), (5, 6), (9, 10)])

    def test_each_run_is_sorted_before_the_median_is_taken(self) -> None:
        # Each client is slow in only one run, but every run has a slow client.
        self.assertEqual(medians([[9, 1, 1], [1, 9, 1], [1, 1, 9]], [[1, 1, 1]])[-1], (9, 1))

    def test_one_outlier_on_either_side_is_ignored(self) -> None:
        self.assertEqual(medians([[10], [99], [11]], [[1], [12], [13]]), [(11, 12)])

    def test_different_numbers_of_clients_are_refused(self) -> None:
        for own in [[1, 2]], [[1], [1, 2]]:
            with self.assertRaises(ValueError):
                compare_sorted(own, [[1]])
