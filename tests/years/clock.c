/* A preloaded library that sets the wall clock ahead by as many seconds as the file in CLOCK_FILE has bytes. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*original)(clockid_t, struct timespec *);
    if (!original) original = dlsym(RTLD_NEXT, "clock_gettime");
    int result = original(clock, time);
    struct stat file;
    if (clock == CLOCK_REALTIME && stat(getenv("CLOCK_FILE"), &file) == 0) time->tv_sec += file.st_size;
    return result;
}
