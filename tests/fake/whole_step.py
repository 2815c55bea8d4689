"""One step of any `Averager`, for tests that do not depend on its method."""

# Gossip of the parameters alone, with the graph and the messages of method="gossip".
PLAIN = {"topology": "mesh", "bits": 4, "hierarchical": True, "pairwise_weights": True}


def tracks(average):
    """Return whether a step has a call for the gradients too."""
    return average._method.tracks


def step_of(average, arrays, **options):
    """Return ``average(arrays)``. Gossip first gets them as its gradients too."""
    if tracks(average):
        average.gradients(arrays, at=arrays)
    return average(arrays, **options)
