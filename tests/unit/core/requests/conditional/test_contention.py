"""When a proposer may take a new ballot. tests/sim/scenarios/test_conditional.py has two rivals."""

from kvnode.core.requests.conditional.contention import Contention

PARTITION, OTHER, SECOND_US = 1, 2, 1_000_000


def request(contention, now, *, partition=PARTITION, failed_us=0, chance=0):
    return contention.request_ballot(partition, now, failed_us=failed_us, chance=chance)


def test_a_proposer_that_soon_loses_its_ballot_waits_for_as_long_as_its_round_took():
    contention = Contention()
    assert request(contention, 0) == 0
    contention.on_finished(PARTITION, 300)
    contention.on_finished(PARTITION, 100)  # A round that needs no new ballot is shorter.
    assert request(contention, 1_000, chance=50) == 350
    assert request(contention, 1_100, chance=7) == 250  # Another key waits for the same moment.
    assert request(contention, 1_100, partition=OTHER) == 0
    assert request(contention, 1_350) == 0


def test_the_pause_doubles_up_to_a_second_while_no_round_finishes():
    contention, now, pauses = Contention(), 0, []
    request(contention, now)
    for _ in range(5):
        pauses.append(request(contention, now, failed_us=200_000))
        now += pauses[-1]
        assert request(contention, now) == 0
    assert pauses == [200_000, 400_000, 800_000, SECOND_US, SECOND_US]


def test_a_ballot_that_was_kept_for_long_or_voided_by_an_epoch_is_replaced_at_once():
    contention = Contention()
    request(contention, 0)
    assert request(contention, 10 * SECOND_US, failed_us=500) == 0
    contention.clear()
    assert request(contention, 10 * SECOND_US, failed_us=500) == 0
