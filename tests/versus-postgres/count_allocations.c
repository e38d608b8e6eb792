// An LD_PRELOAD library that counts the calls of glibc's malloc, calloc and realloc. All processes add
// to the 64-bit number in the file COUNTER.
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>

void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t), *__libc_realloc(void *, size_t);

static uint64_t before_start, *counter = &before_start;

__attribute__((constructor)) static void start(void) {
    counter = mmap(NULL, sizeof *counter, PROT_WRITE, MAP_SHARED, open(COUNTER, O_RDWR), 0);
    if (counter == MAP_FAILED) abort();
}

static void count(void) { __atomic_fetch_add(counter, 1, __ATOMIC_RELAXED); }

void *malloc(size_t bytes) { return count(), __libc_malloc(bytes); }
void *calloc(size_t items, size_t bytes) { return count(), __libc_calloc(items, bytes); }
void *realloc(void *block, size_t bytes) { return count(), __libc_realloc(block, bytes); }
