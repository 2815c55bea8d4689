from _training import check_block


def after_block(text):
    """The README defines every name that it uses; only this check needs an optimizer."""
    names = globals()
    if "model" in names:
        optimizer = names["torch"].optim.SGD(names["model"].parameters(), lr=0.001)
        check_block(text, names | {"optimizer": optimizer})
