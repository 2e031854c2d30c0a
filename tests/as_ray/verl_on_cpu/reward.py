"""The reward function, which verl loads by its path."""

RESPONSE_LENGTH = 8


def compute_score(solution_str, ground_truth, **unused):
    """Return the share of a response's tokens that are the wanted word."""
    return solution_str.split().count(ground_truth) / RESPONSE_LENGTH
