/* The backup hosts of a partition, and what is known about them; see store/backups.py.
 * None of it needs the GIL. */
#ifndef MESHCACHE_BACKUPS_H
#define MESHCACHE_BACKUPS_H

#include <stdint.h>

#include "coherence.h"

enum { BACKUP_ROWS = 1023, BACKUP_ROW_WORDS = 16, BACKUP_SLOTS = 4 };
enum { BACKUP_STORE, BACKUP_LAG, BACKUP_IS_DEAD, LAG_SKIPPED = 1 };
enum { BACKUP_ANY_SLOW_UNTIL = 1, BACKUP_CALM_UNTIL = 2, MAX_CALM_MS = 2000 };

static inline const uint64_t *
backups_get_row(const coherence *tables, uint64_t number)
{
    return tables->backups + number * BACKUP_ROW_WORDS;
}

/* Write the ids of the hosts that a write must reach to STORES, and return their number.
 * Call it after the write. */
static size_t
backups_list_awaited(const coherence *tables, uint64_t hashed, uint64_t *stores)
{
    if (!coherence_rows(tables))
        return 0;
    const uint16_t *slots = (const uint16_t *)backups_get_row(tables, BACKUP_ROWS + 1) +
                            BACKUP_SLOTS * (hashed >> PARTITION_SHIFT);
    size_t count = 0;
    __atomic_thread_fence(__ATOMIC_SEQ_CST);
    for (size_t slot = 0; slot < BACKUP_SLOTS; slot++) {
        uint64_t number = __atomic_load_n(slots + slot, __ATOMIC_ACQUIRE) & BACKUP_ROWS;
        const uint64_t *row = backups_get_row(tables, number);
        if (!number || load(row + BACKUP_LAG) == LAG_SKIPPED)
            continue;
        size_t known = 0;
        stores[count] = load(row + BACKUP_STORE);
        while (stores[known] != stores[count])
            known++;
        count += known == count;
    }
    return count;
}

/* Return whether some host may be marked as slow; see engine/cluster/silences.py. */
static int
backups_has_slow_hosts(const coherence *tables)
{
    return coherence_rows(tables) && load(tables->backups + BACKUP_ANY_SLOW_UNTIL);
}

/* As `BackupTable.is_calm`. */
static int
backups_is_calm(const coherence *tables, double now)
{
    return coherence_rows(tables) &&
           load(tables->backups + BACKUP_CALM_UNTIL) - (uint64_t)(now * 1000) - 1 < MAX_CALM_MS;
}

/* Return whether this host has declared the host STORE dead. */
static int
backups_is_dead(const coherence *tables, uint64_t store_id)
{
    uint64_t rows = coherence_rows(tables) ? smaller(load(tables->backups), BACKUP_ROWS) : 0;
    for (uint64_t number = 1; number <= rows; number++)
        if (load(backups_get_row(tables, number) + BACKUP_STORE) == store_id)
            return load(backups_get_row(tables, number) + BACKUP_IS_DEAD) != 0;
    return 0;
}

#endif
