/* Read how much memory a control group holds, without the GIL; see host/memory.py.
 * Python names a group's files once, and gets a number for them: a gauge. */
#ifndef MESHCACHE_PRESSURE_H
#define MESHCACHE_PRESSURE_H

#include <Python.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { GAUGES_MAX = 64, GAUGE_TEXT_MAX = 8192 };

/* Rows are only added, under the GIL, so a thread that knows a number may read its row.
 * Number 0 stands for no gauge. */
static struct {
    char *usage, *stat;
} gauges[GAUGES_MAX];

/* Fill TEXT with a line break and the start of a file; return whether it had anything. */
static int
gauge_read_file(const char *path, char text[GAUGE_TEXT_MAX])
{
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t size = fd < 0 ? 0 : read(fd, text + 1, GAUGE_TEXT_MAX - 2);
    if (fd >= 0)
        close(fd);
    text[0] = '\n';
    text[size > 0 ? size + 1 : 1] = '\0';
    return size > 0;
}

/* A figure of memory.stat. cgroup v1 has it twice, and its TOTAL includes the children. */
static uint64_t
gauge_find_figure(const char *text, const char *total, const char *own)
{
    const char *name = strstr(text, total) ? total : own;
    const char *line = strstr(text, name);
    return line ? strtoull(line + strlen(name), NULL, 10) : 0;
}

/* The bytes that the group uses for other things than the page cache; 0 if unknown. */
static uint64_t
gauge_read(uint64_t gauge)
{
    char text[GAUGE_TEXT_MAX];
    if (gauge >= GAUGES_MAX || !gauges[gauge].usage || !gauge_read_file(gauges[gauge].usage, text))
        return 0;
    uint64_t used = strtoull(text, NULL, 10);
    gauge_read_file(gauges[gauge].stat, text);
    uint64_t cached = gauge_find_figure(text, "\ntotal_inactive_file ", "\ninactive_file ") +
                      gauge_find_figure(text, "\ntotal_active_file ", "\nactive_file ");
    return used > cached ? used - cached : 0;
}

static uint64_t
gauge_find(const char *usage, const char *stat)
{
    for (uint64_t gauge = 1; gauge < GAUGES_MAX; gauge++) {
        if (!gauges[gauge].usage) {
            gauges[gauge].stat = gauges[gauge].stat ? gauges[gauge].stat : strdup(stat);
            gauges[gauge].usage = gauges[gauge].stat ? strdup(usage) : NULL;
            return gauges[gauge].usage ? gauge : 0;
        }
        if (strcmp(gauges[gauge].usage, usage) == 0)
            return gauge;
    }
    return 0;
}

/* (the file of a group's usage, its memory.stat) -> (their gauge, its reading) */
static PyObject *
gauge_open(PyObject *module, PyObject *given)
{
    const char *usage, *stat;
    (void)module;
    if (!PyArg_ParseTuple(given, "yy", &usage, &stat))
        return NULL;
    unsigned long long gauge = gauge_find(usage, stat);
    return Py_BuildValue("KK", gauge, (unsigned long long)gauge_read(gauge));
}

#endif
