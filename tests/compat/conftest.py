import pytest


def pytest_itemcollected(item):
    """No change may break an earlier release."""
    item.add_marker(pytest.mark.gate)
