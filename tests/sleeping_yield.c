// Preloaded where tests have more ranks than the machine has cores. There sched_yield often returns
// at once, since the rank that is waited for is queued on another core or in another scheduling
// group, and waiting takes more CPU time than working. The shortest sleep frees the core.
#include <time.h>

int sched_yield(void) {
  const struct timespec shortest = {0, 1};
  nanosleep(&shortest, NULL);
  return 0;
}
