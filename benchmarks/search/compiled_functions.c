// Test functions without a native kernel, for bench_compiled.py.
#include <math.h>
#include <stdint.h>

double zakharov(const double *x, int64_t d) {
  double squares = 0, weighted = 0;
  for (int64_t i = 0; i < d; ++i) {
    squares += x[i] * x[i];
    weighted += 0.5 * (double)(i + 1) * x[i];
  }
  const double square = weighted * weighted;
  return squares + square + square * square;
}

double styblinski_tang(const double *x, int64_t d) {
  double sum = 39.16616570377142 * (double)d;  // makes the minimum 0
  for (int64_t i = 0; i < d; ++i) {
    const double square = x[i] * x[i];
    sum += 0.5 * (square * square - 16 * square + 5 * x[i]);
  }
  return sum;
}

double dixon_price(const double *x, int64_t d) {
  double sum = (x[0] - 1) * (x[0] - 1);
  for (int64_t i = 1; i < d; ++i) {
    const double step = 2 * x[i] * x[i] - x[i - 1];
    sum += (double)(i + 1) * step * step;
  }
  return sum;
}

// Its sines take most of the time of a search.
double levy(const double *x, int64_t d) {
  const double pi = 3.141592653589793;
  const double first = 1 + (x[0] - 1) / 4, last = 1 + (x[d - 1] - 1) / 4;
  double sum = pow(sin(pi * first), 2) + pow(last - 1, 2) * (1 + pow(sin(2 * pi * last), 2));
  for (int64_t i = 0; i + 1 < d; ++i) {
    const double w = 1 + (x[i] - 1) / 4;
    sum += pow(w - 1, 2) * (1 + 10 * pow(sin(pi * w + 1), 2));
  }
  return sum;
}
