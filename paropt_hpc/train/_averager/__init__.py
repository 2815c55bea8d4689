"""`Averager`, the front to the exchanges and to gossip for a loop of the user's own."""
