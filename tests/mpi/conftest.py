from rank_fixtures import *  # noqa: F403
