/* The label of a load in progress, as store/labels.py makes it. */
#ifndef MESHCACHE_LABELS_H
#define MESHCACHE_LABELS_H

#include <stdint.h>
#include <string.h>

#include "keys.h"
#include "xxh3.h"

enum { LABEL_MARK = 0xA5C3, LABEL_FILTER_BITS = 24, LABEL_PREFIXES_MAX = 6 };

/* TAGS is the sum of the hashes of the value's tags. */
static uint64_t
label_make(const uint8_t *key, size_t length, uint64_t tags)
{
    size_t skipped = variant_of(key, length);
    key += skipped;
    length -= skipped;
    const uint8_t *name_end = memchr(key, 0, length);
    size_t end = name_end ? (size_t)(name_end - key) : length;
    uint64_t label = (uint64_t)LABEL_MARK << 48 | (xxh3(key, end) & 0xFFFF) << 32;
    label |= (tags & 0xFF) << LABEL_FILTER_BITS;
    for (int count = 0; count < LABEL_PREFIXES_MAX; count++) {
        const uint8_t *colon = memchr(key + end, ':', length - end);
        if (!colon)
            break;
        end = (size_t)(colon - key) + 1;
        uint64_t hashed = xxh3(key, end);
        label |= 1ULL << hashed % LABEL_FILTER_BITS | 1ULL << (hashed >> 32) % LABEL_FILTER_BITS;
    }
    return label;
}

#endif
