def my_loss(rate, layers):
    return (rate - 0.01) ** 2 + layers
