"""What the router's node concludes from the list of backends."""

from yrnode.node.routing.router_backends import ObservedBackends


def test_only_the_removals_of_others_delay_the_return_of_a_backend():
    observed = ObservedBackends(frozenset({"own", "other"}))
    observed.record_removal("own")
    # The reason for the removal has ended before the router's list is read again.
    observed.update(frozenset(), (), 7.0)
    assert observed.removed_at == {"other": 7.0}
