/* A stand-in for libcuda.so.1:  cc -shared -fPIC -pthread -o libcuda.so.1 cuda.c
 *
 * It has the GPUs of the stand-in for NVML (nvml.c), and opens /dev/nvidiactl, /dev/nvidia-uvm and /dev/nvidiaN, which may be plain
 * files of one page. Like the real library, it serves the checkpoint calls of other processes in a thread that they reach through
 * /proc, copies the GPU's memory into one anonymous mapping, and leaves the addresses of that memory unmapped until the restore.
 *
 * It acts out these failures of the driver:
 *   - A checkpoint of a process with managed or exported memory breaks the process.
 *   - A restore without room on the GPU fails, and so does each later one.
 *   - A restore fails if a GPU is missing, is of another model, or is left out of the pairs.
 *   - The file `fault` beside `driver` names further ones: "busy" (the lock times out), "refuses" (the checkpoint fails and changes
 *     nothing), "breaks" (the restore fails).
 *   - While the file `hold-N` exists, the action with the number N (enum action) waits halfway, and makes the file `held`.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum result {
    SUCCESS = 0,
    INVALID_VALUE = 1,
    OUT_OF_MEMORY = 2,
    NOT_INITIALIZED = 3,
    NO_DEVICE = 100,
    OPERATING_SYSTEM = 304,
    ILLEGAL_STATE = 401,
    NOT_READY = 600,
    NOT_SUPPORTED = 801,
};
enum state { RUNNING, LOCKED, CHECKPOINTED, FAILED };
enum action { GET_STATE, LOCK, CHECKPOINT, RESTORE, UNLOCK };
enum { MOST_GPUS = 8, MOST_BLOCKS = 256, PAGE = 4096, CONTEXT_BYTES = 8 << 20 };

/* Where the driver maps its device files. */
static char *const CONTROL = (char *)0x200200000;

struct uuid {
    unsigned char bytes[16];
};
struct pair {
    struct uuid old, new;
};
struct pair_list {
    const struct pair *pairs;
    unsigned count;
};
struct gpu {
    int minor, fd;
    struct uuid uuid;
    char model[64];
};
struct request {
    enum action action;
    unsigned pair_count;
    struct pair pairs[MOST_GPUS];
};
struct block {
    char *start;
    size_t bytes;
};

/* The GPUs that the process has open, and the places among them of those that it sees. */
static struct gpu gpus[MOST_GPUS];
static int gpu_count, visible[MOST_GPUS], visible_count;
/* The place of the GPU with the context, or -1. */
static int current = -1;
static int control_fd, uvm_fd, requests[2], answers[2];
static pid_t owner;
static struct block blocks[MOST_BLOCKS];
static int block_count;
static char *staged;
static bool is_unsupported, has_failed_restore;
static enum state state;
/* The calls of the program hold `api`, and wait for `unlocked` unless the state is RUNNING. */
static pthread_mutex_t api = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t unlocked = PTHREAD_COND_INITIALIZER;
/* Stands for a lock of the C library that the restore thread needs, and any other thread may hold. */
static pthread_mutex_t heap = PTHREAD_MUTEX_INITIALIZER;

/* The path of a file in the folder of the GPUs. It is valid until the thread's next call. */
static const char *path_of(const char *format, ...) {
    static _Thread_local char path[PATH_MAX];
    const char *top = getenv("STAND_IN_GPUS");
    int length = snprintf(path, sizeof path, "%s/", top ? top : "/run/stand-in-gpus");
    va_list values;
    va_start(values, format);
    vsnprintf(path + length, sizeof path - (size_t)length, format, values);
    va_end(values);
    return path;
}

static bool read_line(const char *path, char *line, int size) {
    FILE *file = fopen(path, "re");
    bool has_line = file && fgets(line, size, file);
    if (file)
        fclose(file);
    line[has_line ? strcspn(line, "\n") : 0] = 0;
    return has_line;
}

static bool has_fault(const char *fault) {
    char line[32];
    return read_line(path_of("fault"), line, sizeof line) && strcmp(line, fault) == 0;
}

static void wait_while_held(enum action action) {
    while (access(path_of("hold-%d", action), F_OK) == 0) {
        close(open(path_of("held"), O_CREAT | O_WRONLY | O_CLOEXEC, 0666));
        usleep(10000);
    }
}

/* The GPUs that the caller's control group allows. */
static int list_gpus(struct gpu found[MOST_GPUS]) {
    int count = 0;
    for (int minor = 0; minor < MOST_GPUS; minor++) {
        char text[64];
        int fd = open(path_of("%d/device", minor), O_RDONLY | O_CLOEXEC);
        bool is_allowed = fd >= 0 || errno != EPERM;
        if (fd >= 0)
            close(fd);
        if (!is_allowed || !read_line(path_of("%d/uuid", minor), text, sizeof text))
            continue;
        struct gpu *gpu = &found[count++];
        *gpu = (struct gpu){.minor = minor};
        read_line(path_of("%d/name", minor), gpu->model, sizeof gpu->model);
        const char *digits = text + strlen("GPU-");
        for (int at = 0; at < 16; at++, digits += 2) {
            digits += *digits == '-';
            sscanf(digits, "%2hhx", &gpu->uuid.bytes[at]);
        }
    }
    return count;
}

static size_t allocated_bytes(void) {
    size_t bytes = 0;
    for (int at = 0; at < block_count; at++)
        bytes += blocks[at].bytes;
    return bytes;
}

static unsigned long long free_bytes(int minor) {
    char line[64];
    read_line(path_of("%d/memory", minor), line, sizeof line);
    long long left = atoll(line);
    DIR *folder = opendir(path_of("%d/processes", minor));
    for (struct dirent *entry; folder && (entry = readdir(folder));) {
        pid_t pid = atoi(entry->d_name);
        if (pid > 0 && (kill(pid, 0) == 0 || errno != ESRCH) && read_line(path_of("%d/processes/%d", minor, pid), line, sizeof line))
            left -= atoll(line);
    }
    if (folder)
        closedir(folder);
    return left > 0 ? (unsigned long long)left : 0;
}

static void report_use(void) {
    FILE *file = fopen(path_of("%d/processes/%d", gpus[current].minor, getpid()), "we");
    if (file) {
        fprintf(file, "%zu 0\n", allocated_bytes() + CONTEXT_BYTES);
        fclose(file);
    }
}

static void open_devices(void) {
    control_fd = open("/dev/nvidiactl", O_RDONLY | O_CLOEXEC);
    uvm_fd = open("/dev/nvidia-uvm", O_RDONLY | O_CLOEXEC);
    for (int at = 0; at < gpu_count; at++) {
        char path[32];
        snprintf(path, sizeof path, "/dev/nvidia%d", gpus[at].minor);
        gpus[at].fd = open(path, O_RDONLY | O_CLOEXEC);
    }
}

static void map_context(void) {
    mmap(CONTROL, PAGE, PROT_READ, MAP_SHARED | MAP_FIXED, gpus[current].fd, 0);
    mmap(CONTROL + PAGE, PAGE, PROT_READ, MAP_SHARED | MAP_FIXED, uvm_fd, 0);
    report_use();
}

/* A GPU's memory is neither the process' own nor its children's. */
static char *map_device_memory(char *start, size_t bytes) {
    start = mmap(start, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS | (start ? MAP_FIXED : 0), -1, 0);
    madvise(start, bytes, MADV_DONTFORK);
    return start;
}

static enum result checkpoint(void) {
    if (has_fault("refuses"))
        return NOT_SUPPORTED;
    if (is_unsupported) {
        state = FAILED;
        return NOT_SUPPORTED;
    }
    pthread_mutex_lock(&heap);
    pthread_mutex_unlock(&heap);
    char *to = staged = mmap(NULL, allocated_bytes() + PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    wait_while_held(CHECKPOINT);
    for (int at = 0; at < block_count; to += blocks[at++].bytes) {
        memcpy(to, blocks[at].start, blocks[at].bytes);
        munmap(blocks[at].start, blocks[at].bytes);
    }
    if (current >= 0) {
        munmap(CONTROL, 2 * PAGE);
        unlink(path_of("%d/processes/%d", gpus[current].minor, getpid()));
    }
    for (int at = 0; at < gpu_count; at++)
        close(gpus[at].fd);
    close(control_fd);
    close(uvm_fd);
    state = CHECKPOINTED;
    return SUCCESS;
}

/* Replaces each GPU of the process with the one that it is to have now. */
static bool find_successors(const struct request *request, struct gpu successors[MOST_GPUS]) {
    struct gpu here[MOST_GPUS];
    int count = list_gpus(here), found = 0;
    for (int at = 0; at < gpu_count; at++) {
        const struct uuid *wanted = request->pair_count ? NULL : &gpus[at].uuid;
        for (unsigned pair = 0; pair < request->pair_count; pair++)
            if (memcmp(&request->pairs[pair].old, &gpus[at].uuid, sizeof *wanted) == 0)
                wanted = &request->pairs[pair].new;
        for (int other = 0; wanted && other < count; other++)
            if (memcmp(&here[other].uuid, wanted, sizeof *wanted) == 0 && strcmp(here[other].model, gpus[at].model) == 0)
                successors[found++] = here[other];
    }
    return found == gpu_count;
}

static enum result restore(const struct request *request) {
    struct gpu successors[MOST_GPUS];
    if (has_failed_restore || has_fault("breaks"))
        return has_failed_restore = true, OPERATING_SYSTEM;
    if (!find_successors(request, successors))
        return INVALID_VALUE;
    if (current >= 0 && free_bytes(successors[current].minor) < allocated_bytes() + CONTEXT_BYTES)
        return has_failed_restore = true, OUT_OF_MEMORY;
    pthread_mutex_lock(&heap);
    pthread_mutex_unlock(&heap);
    memcpy(gpus, successors, sizeof gpus);
    open_devices();
    wait_while_held(RESTORE);
    const char *from = staged;
    for (int at = 0; at < block_count; from += blocks[at++].bytes)
        memcpy(map_device_memory(blocks[at].start, blocks[at].bytes), from, blocks[at].bytes);
    munmap(staged, allocated_bytes() + PAGE);
    if (current >= 0)
        map_context();
    state = LOCKED;
    return SUCCESS;
}

static int act(const struct request *request) {
    switch (request->action) {
    case GET_STATE:
        return (int)state;
    case LOCK:
        if (state != RUNNING || has_fault("busy"))
            return state != RUNNING ? ILLEGAL_STATE : NOT_READY;
        pthread_mutex_lock(&api);
        state = LOCKED;
        pthread_mutex_unlock(&api);
        wait_while_held(LOCK);
        return SUCCESS;
    case CHECKPOINT:
        return state == LOCKED ? checkpoint() : ILLEGAL_STATE;
    case RESTORE:
        return state == CHECKPOINTED ? restore(request) : ILLEGAL_STATE;
    case UNLOCK:
        if (state != LOCKED)
            return ILLEGAL_STATE;
        wait_while_held(UNLOCK);
        pthread_mutex_lock(&api);
        state = RUNNING;
        pthread_cond_broadcast(&unlocked);
        pthread_mutex_unlock(&api);
        return SUCCESS;
    }
    return INVALID_VALUE;
}

static void *serve(void *unused) {
    for (struct request request;;)
        if (read(requests[0], &request, sizeof request) == sizeof request) {
            int answer = act(&request);
            if (write(answers[1], &answer, sizeof answer) < 0)
                return unused;
        }
}

/* Calls of a program on its own GPUs. */

static enum result enter(void) {
    if (owner != getpid())
        return NOT_INITIALIZED;
    pthread_mutex_lock(&api);
    while (state != RUNNING)
        pthread_cond_wait(&unlocked, &api);
    return SUCCESS;
}

static enum result leave(enum result result) {
    pthread_mutex_unlock(&api);
    return result;
}

enum result cuInit(unsigned flags) {
    if (owner || flags)
        return owner == getpid() ? SUCCESS : NOT_INITIALIZED;
    gpu_count = list_gpus(gpus);
    const char *chosen = getenv("CUDA_VISIBLE_DEVICES");
    for (int at = 0; at < gpu_count; at++)
        if (!chosen || strchr(chosen, '0' + at))
            visible[visible_count++] = at;
    if (visible_count == 0)
        return NO_DEVICE;
    open_devices();
    if (pipe2(requests, O_CLOEXEC) || pipe2(answers, O_CLOEXEC))
        return OPERATING_SYSTEM;
    char name[16];
    pthread_t thread;
    snprintf(name, sizeof name, "cuda%05x%05x", requests[1] & 0xfffff, answers[0] & 0xfffff);
    pthread_create(&thread, NULL, serve, NULL);
    pthread_setname_np(thread, name);
    owner = getpid();
    return SUCCESS;
}

enum result cuDeviceGetCount(int *count) { return *count = visible_count, SUCCESS; }
enum result cuDeviceGet(int *device, int ordinal) { return *device = ordinal, ordinal < visible_count ? SUCCESS : INVALID_VALUE; }
enum result cuDeviceGetUuid_v2(struct uuid *uuid, int device) { return *uuid = gpus[visible[device]].uuid, SUCCESS; }
enum result cuGetErrorString(enum result result, const char **text) { return *text = result ? "the stand-in has failed" : "", SUCCESS; }
enum result cuCtxSetCurrent(void *context) { return context ? SUCCESS : INVALID_VALUE; }

enum result cuDevicePrimaryCtxRetain(void **context, int device) {
    if (enter())
        return NOT_INITIALIZED;
    current = visible[device];
    map_context();
    *context = &current;
    return leave(SUCCESS);
}

enum result cuMemAlloc_v2(char **start, size_t bytes) {
    if (enter())
        return NOT_INITIALIZED;
    bytes = (bytes + PAGE - 1) / PAGE * PAGE;
    if (block_count == MOST_BLOCKS || free_bytes(gpus[current].minor) < bytes)
        return leave(OUT_OF_MEMORY);
    *start = map_device_memory(NULL, bytes);
    blocks[block_count++] = (struct block){*start, bytes};
    report_use();
    return leave(SUCCESS);
}

enum result cuMemAllocManaged(char **start, size_t bytes, unsigned flags) {
    if (enter())
        return NOT_INITIALIZED;
    *start = mmap(NULL, bytes, PROT_READ, MAP_SHARED, uvm_fd, 0);
    is_unsupported = true;
    return leave(flags ? SUCCESS : INVALID_VALUE);
}

enum result cuIpcGetMemHandle(char handle[64], char *start) {
    if (enter())
        return NOT_INITIALIZED;
    snprintf(handle, 64, "/dev/shm/cuda.shm.%x.%x.1", getuid(), getpid());
    int fd = open(handle, O_CREAT | O_RDWR | O_CLOEXEC, 0600);
    mmap(NULL, PAGE, PROT_READ, MAP_SHARED, fd, 0);
    is_unsupported = true;
    return leave(start ? SUCCESS : INVALID_VALUE);
}

enum result cuMemcpyHtoD_v2(void *to, const void *from, size_t bytes) {
    if (enter())
        return NOT_INITIALIZED;
    memcpy(to, from, bytes);
    return leave(SUCCESS);
}

enum result cuMemcpyDtoH_v2(void *to, const void *from, size_t bytes) { return cuMemcpyHtoD_v2(to, from, bytes); }

/* Not a call of the driver: computes for ever, nearly all the time with the lock that the restore thread needs. */
void standInUseHeap(void) {
    for (;;) {
        pthread_mutex_lock(&heap);
        for (volatile int round = 0; round < 200000; round++) {}
        pthread_mutex_unlock(&heap);
        usleep(1);
    }
}

/* Calls on another process. */

static enum result find_thread(int pid, int *tid, unsigned *request_fd, unsigned *answer_fd) {
    char path[PATH_MAX], name[32];
    enum result result = NOT_INITIALIZED;
    snprintf(path, sizeof path, "/proc/%d/task", pid);
    DIR *tasks = opendir(path);
    for (struct dirent *task; tasks && result && (task = readdir(tasks));) {
        snprintf(path, sizeof path, "/proc/%d/task/%s/comm", pid, task->d_name);
        if (read_line(path, name, sizeof name) && sscanf(name, "cuda%5x%5x", request_fd, answer_fd) == 2)
            *tid = atoi(task->d_name), result = SUCCESS;
    }
    if (tasks)
        closedir(tasks);
    return result;
}

static int open_of(int pid, unsigned fd, int flags) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/fd/%u", pid, fd);
    return open(path, flags | O_CLOEXEC);
}

/* Returns the process' answer, or a negative result. */
static int ask(int pid, struct request request) {
    int tid, answer = -OPERATING_SYSTEM;
    unsigned request_fd, answer_fd;
    if (find_thread(pid, &tid, &request_fd, &answer_fd))
        return -NOT_INITIALIZED;
    int to = open_of(pid, request_fd, O_RDWR);
    struct pollfd from = {open_of(pid, answer_fd, O_RDONLY | O_NONBLOCK), POLLIN, 0};
    if (to >= 0 && from.fd >= 0 && write(to, &request, sizeof request) > 0 && poll(&from, 1, -1) > 0)
        if (read(from.fd, &answer, sizeof answer) != sizeof answer)
            answer = -OPERATING_SYSTEM;
    close(to);
    close(from.fd);
    return answer;
}

static enum result order(int pid, enum action action) { return (enum result)abs(ask(pid, (struct request){.action = action})); }

enum result cuCheckpointProcessGetRestoreThreadId(int pid, int *tid) {
    unsigned request_fd, answer_fd;
    return find_thread(pid, tid, &request_fd, &answer_fd);
}

enum result cuCheckpointProcessGetState(int pid, int *answer) {
    *answer = ask(pid, (struct request){.action = GET_STATE});
    return *answer < 0 ? (enum result)abs(*answer) : SUCCESS;
}

enum result cuCheckpointProcessLock(int pid, const unsigned *timeout_ms) { return *timeout_ms ? order(pid, LOCK) : INVALID_VALUE; }
enum result cuCheckpointProcessCheckpoint(int pid, const uint64_t *zero) { return *zero ? INVALID_VALUE : order(pid, CHECKPOINT); }
enum result cuCheckpointProcessUnlock(int pid, const uint64_t *zero) { return *zero ? INVALID_VALUE : order(pid, UNLOCK); }

enum result cuCheckpointProcessRestore(int pid, const struct pair_list *arguments) {
    struct request request = {.action = RESTORE, .pair_count = arguments->count};
    if (arguments->count > MOST_GPUS)
        return INVALID_VALUE;
    if (arguments->count > 0)
        memcpy(request.pairs, arguments->pairs, arguments->count * sizeof *request.pairs);
    return (enum result)abs(ask(pid, request));
}
