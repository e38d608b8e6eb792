// Preloaded into a node, this shifts its wall clock by the number of seconds in the file CLOCK_FILE.
// The file has eight bytes in native order, and may change while the node runs.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *shift_seconds;

__attribute__((constructor)) static void map_file(void) {
  int file = open(getenv("CLOCK_FILE"), O_RDONLY);
  shift_seconds = mmap(NULL, sizeof(int64_t), PROT_READ, MAP_SHARED, file, 0);
  if (shift_seconds == MAP_FAILED) abort();
  close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  int result = syscall(SYS_clock_gettime, clock, time);
  if (result == 0 && clock == CLOCK_REALTIME && shift_seconds) time->tv_sec += *shift_seconds;
  return result;
}
