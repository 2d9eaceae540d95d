/* A stand-in for libnvidia-ml.so.1:  cc -shared -fPIC -o libnvidia-ml.so.1 nvml.c
 *
 * Each call reads the folder that $STAND_IN_GPUS names, or else /run/stand-in-gpus. Without it, there is no driver.
 *
 *   driver              the driver's version
 *   hangs               if it exists, counting the GPUs blocks until it is removed
 *   0/, 1/, ...         one folder for each GPU, named after its minor number
 *     uuid, name
 *     memory            its total bytes
 *     failed            optional: "ecc", "remap" or "reset"; with any other text the GPU is lost
 *     processes/PID     "BYTES PERCENT"; it is ignored if no such process exists
 *     mig/0/, mig/1/    optional: MIG instances, each with uuid, name, memory and processes
 *
 * Like the real library, it lists only the GPUs that the caller's control group allows. For this it opens the file `device` of a
 * GPU's folder, if a test has made one with mknod(1).
 */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum result {
    SUCCESS = 0,
    INVALID_ARGUMENT = 2,
    NOT_SUPPORTED = 3,
    NOT_FOUND = 6,
    INSUFFICIENT_SIZE = 7,
    DRIVER_NOT_LOADED = 9,
    GPU_IS_LOST = 15,
    RESET_REQUIRED = 16,
};

enum { MOST_GPUS = 64, MOST_INSTANCES = 7, MOST_PROCESSES = 256 };

/* A handle is not a pointer here. It has 1 + the GPU's number in its first byte, and 1 + the instance's in its second. */
typedef uintptr_t handle;

struct memory {
    unsigned version;
    unsigned long long total, reserved, free, used;
};

struct process {
    unsigned pid;
    unsigned long long bytes;
    unsigned gpu_instance, compute_instance;
};

struct sample {
    unsigned pid;
    unsigned long long time_us;
    unsigned compute, memory, encoder, decoder;
};

struct use {
    unsigned pid, percent;
    unsigned long long bytes;
};

static unsigned gpu_of(handle device) { return (device & 0xff) - 1; }
static unsigned instance_of(handle device) { return (device >> 8) - 1; }
static bool is_instance(handle device) { return device >> 8; }

/* The path of a device's file, or of one at the top for the handle 0. It is valid until the thread's next call. */
static const char *path_of(handle device, const char *name) {
    static _Thread_local char path[PATH_MAX];
    const char *top = getenv("STAND_IN_GPUS");
    top = top ? top : "/run/stand-in-gpus";
    if (is_instance(device))
        snprintf(path, sizeof path, "%s/%u/mig/%u/%s", top, gpu_of(device), instance_of(device), name);
    else if (device)
        snprintf(path, sizeof path, "%s/%u/%s", top, gpu_of(device), name);
    else
        snprintf(path, sizeof path, "%s/%s", top, name);
    return path;
}

static bool has(handle device, const char *name) { return access(path_of(device, name), F_OK) == 0; }

static bool read_line(handle device, const char *name, char *line, unsigned size) {
    FILE *file = fopen(path_of(device, name), "re");
    if (!file)
        return false;
    if (!fgets(line, (int)size, file))
        line[0] = 0;
    line[strcspn(line, "\n")] = 0;
    fclose(file);
    return true;
}

static bool has_fault(handle device, const char *fault) {
    char line[32];
    return read_line(device & 0xff, "failed", line, sizeof line) && strcmp(line, fault) == 0;
}

static bool is_lost(handle device) {
    bool answers = has_fault(device, "ecc") || has_fault(device, "remap") || has_fault(device, "reset");
    return has(device & 0xff, "failed") && !answers;
}

static bool is_allowed(handle device) {
    int fd = open(path_of(device, "device"), O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return errno != EPERM;
    close(fd);
    return true;
}

static unsigned list_gpus(handle gpus[MOST_GPUS]) {
    unsigned count = 0;
    for (handle gpu = 1; gpu <= MOST_GPUS; gpu++)
        if (has(gpu, "uuid") && is_allowed(gpu))
            gpus[count++] = gpu;
    return count;
}

static unsigned list_uses(handle device, struct use uses[MOST_PROCESSES]) {
    unsigned count = 0;
    DIR *folder = opendir(path_of(device, "processes"));
    if (!folder)
        return 0;
    for (struct dirent *entry; count < MOST_PROCESSES && (entry = readdir(folder));) {
        char name[32], line[64];
        struct use use = {.pid = (unsigned)atoi(entry->d_name)};
        if (use.pid == 0 || (kill((pid_t)use.pid, 0) != 0 && errno == ESRCH))
            continue;
        snprintf(name, sizeof name, "processes/%u", use.pid);
        if (read_line(device, name, line, sizeof line) && sscanf(line, "%llu %u", &use.bytes, &use.percent) == 2)
            uses[count++] = use;
    }
    closedir(folder);
    return count;
}

static struct use total_use(handle device) {
    struct use uses[MOST_PROCESSES], total = {0};
    for (unsigned at = list_uses(device, uses); at-- > 0;) {
        total.bytes += uses[at].bytes;
        total.percent += uses[at].percent;
    }
    return total;
}

static enum result read_text(handle device, const char *name, char *text, unsigned size) {
    return !is_lost(device) && read_line(device, name, text, size) ? SUCCESS : GPU_IS_LOST;
}

enum result nvmlInit_v2(void) { return has(0, "driver") ? SUCCESS : DRIVER_NOT_LOADED; }
enum result nvmlShutdown(void) { return SUCCESS; }

enum result nvmlSystemGetDriverVersion(char *text, unsigned size) {
    return read_line(0, "driver", text, size) ? SUCCESS : DRIVER_NOT_LOADED;
}

enum result nvmlDeviceGetCount_v2(unsigned *count) {
    handle gpus[MOST_GPUS];
    while (has(0, "hangs"))
        usleep(10000);
    *count = list_gpus(gpus);
    return SUCCESS;
}

enum result nvmlDeviceGetHandleByIndex_v2(unsigned index, handle *device) {
    handle gpus[MOST_GPUS];
    if (index >= list_gpus(gpus))
        return INVALID_ARGUMENT;
    *device = gpus[index];
    return is_lost(*device) ? GPU_IS_LOST : SUCCESS;
}

enum result nvmlDeviceGetUUID(handle device, char *text, unsigned size) { return read_text(device, "uuid", text, size); }
enum result nvmlDeviceGetName(handle device, char *text, unsigned size) { return read_text(device, "name", text, size); }

enum result nvmlDeviceGetMinorNumber(handle device, unsigned *minor) {
    *minor = gpu_of(device);
    return is_instance(device) ? INVALID_ARGUMENT : SUCCESS;
}

enum result nvmlDeviceGetMemoryInfo_v2(handle device, struct memory *memory) {
    char total[32];
    if (has_fault(device, "reset"))
        return RESET_REQUIRED;
    if (read_text(device, "memory", total, sizeof total) != SUCCESS)
        return GPU_IS_LOST;
    memory->total = strtoull(total, NULL, 10);
    memory->reserved = 0;
    memory->used = total_use(device).bytes;
    memory->free = memory->used < memory->total ? memory->total - memory->used : 0;
    return SUCCESS;
}

enum result nvmlDeviceGetUtilizationRates(handle device, unsigned rates[2]) {
    unsigned percent = total_use(device).percent;
    rates[0] = rates[1] = percent < 100 ? percent : 100;
    return is_instance(device) || has(device, "mig") ? NOT_SUPPORTED : SUCCESS;
}

enum result nvmlDeviceGetTotalEccErrors(handle device, unsigned is_uncorrected, unsigned counter, unsigned long long *count) {
    (void)counter;
    *count = is_uncorrected && has_fault(device, "ecc");
    return SUCCESS;
}

enum result nvmlDeviceGetRemappedRows(handle device, unsigned *corrected, unsigned *uncorrected, unsigned *pending, unsigned *failed) {
    *corrected = *uncorrected = *pending = 0;
    *failed = has_fault(device, "remap");
    return SUCCESS;
}

enum result nvmlDeviceGetComputeRunningProcesses_v3(handle device, unsigned *count, struct process *processes) {
    struct use uses[MOST_PROCESSES];
    unsigned room = *count;
    *count = list_uses(device, uses);
    if (*count > room)
        return INSUFFICIENT_SIZE;
    for (unsigned at = 0; at < *count; at++)
        processes[at] = (struct process){uses[at].pid, uses[at].bytes, UINT_MAX, UINT_MAX};
    return SUCCESS;
}

/* As with the real library, idle processes have no sample, and having none at all is an error. */
enum result nvmlDeviceGetProcessUtilization(handle device, struct sample *samples, unsigned *count, unsigned long long since_us) {
    struct use uses[MOST_PROCESSES];
    unsigned found = 0;
    if (is_instance(device))
        return NOT_SUPPORTED;
    if (!samples) {
        *count = MOST_PROCESSES;
        return INSUFFICIENT_SIZE;
    }
    for (unsigned at = list_uses(device, uses); at-- > 0 && found < *count;)
        if (uses[at].percent > 0)
            samples[found++] = (struct sample){.pid = uses[at].pid, .time_us = since_us + 1, .compute = uses[at].percent};
    *count = found;
    return found ? SUCCESS : NOT_FOUND;
}

enum result nvmlDeviceGetMigMode(handle device, unsigned *current, unsigned *pending) {
    *current = *pending = has(device, "mig");
    return SUCCESS;
}

enum result nvmlDeviceGetMaxMigDeviceCount(handle device, unsigned *count) {
    *count = has(device, "mig") ? MOST_INSTANCES : 0;
    return SUCCESS;
}

enum result nvmlDeviceGetMigDeviceHandleByIndex(handle device, unsigned index, handle *instance) {
    *instance = device | (handle)(index + 1) << 8;
    return has(*instance, "uuid") ? SUCCESS : NOT_FOUND;
}

enum result nvmlDeviceGetGpuInstanceId(handle device, unsigned *id) {
    *id = instance_of(device) + 1;
    return is_instance(device) ? SUCCESS : NOT_SUPPORTED;
}

enum result nvmlDeviceGetComputeInstanceId(handle device, unsigned *id) {
    *id = 0;
    return is_instance(device) ? SUCCESS : NOT_SUPPORTED;
}
