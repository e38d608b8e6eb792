// An LD_PRELOAD library that adds FLUSH_US microseconds to every flush, as a slower disk would.
// Hearth flushes through Rust's `File`, and PostgreSQL is set to fdatasync, so both call libc.
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int flush(long call, int file) {
    struct timespec left = {FLUSH_US / 1000000, FLUSH_US % 1000000 * 1000};
    while (nanosleep(&left, &left) && errno == EINTR) {}
    return syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }
int fdatasync(int file) { return flush(SYS_fdatasync, file); }
