"""Mixing a vector with those of the neighbors, for `Averager` and the strategy `Gossip`.

`factory.choose` turns the `options` into one `mixer.Mixer`. A new rule of mixing is a file with
such a class, and a line in `choose`. `tracked` is the gossip that also sees the gradients. Nothing
here knows an optimizer.
"""
