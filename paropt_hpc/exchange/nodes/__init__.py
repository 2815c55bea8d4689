"""Methods that first sum over the ranks of a node, so that a link carries one message."""
