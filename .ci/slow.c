// Loop that occupies one processor for half of each period, at real-time priority. `.ci/slow` starts it.
#include <time.h>

// Far below every timeout of a test, and long enough that the two switches cost little.
#define PERIOD_NS 4000000L

int main(void) {
  // All copies follow the same clock. Two processors that share a core therefore pause together.
  for (;;) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long phase = now.tv_nsec % PERIOD_NS;
    if (phase >= PERIOD_NS / 2) {
      struct timespec rest = {0, PERIOD_NS - phase};
      nanosleep(&rest, NULL);
    }
  }
}
