"""Our own queries for each database. Those of the catalog return `facts`.

None takes a lock on a table of the application. That rules out `pg_get_viewdef`, so
PostgreSQL's views count by their recorded dependencies.
"""

from __future__ import annotations

from typing import Final

_POSTGRESQL: Final = """
WITH routine AS (
    SELECT p.oid, p.proname::text AS name, l.lanname,
        p.prorettype = 'pg_catalog.trigger'::regtype AS is_trigger,
        CASE p.provolatile WHEN 'v' THEN 'write' WHEN 's' THEN 'read' ELSE 'none' END
            AS access,
        CASE WHEN l.lanname IN ('sql', 'plpgsql') THEN p.prosrc ELSE '' END AS body,
        CASE WHEN p.prosrc = '' THEN to_jsonb(p) ->> 'prosqlbody' END AS tree,
        EXISTS (
            SELECT FROM pg_catalog.pg_depend e
            WHERE e.classid = p.tableoid AND e.objid = p.oid AND e.deptype = 'e'
        ) AS is_extension
    FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_language l ON l.oid = p.prolang
    WHERE p.oid >= 16384 AND l.lanname <> 'internal'
), relation AS NOT MATERIALIZED (
    SELECT oid, relname::text AS name, relkind FROM pg_catalog.pg_class
    WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f')
        AND relpersistence <> 't'
), used AS (
    SELECT d.classid::regclass AS catalog, d.objid, d.refobjid,
        r.oid IS NOT NULL AS is_table, coalesce(r.name, f.name || '()') AS name
    FROM pg_catalog.pg_depend d
    LEFT JOIN relation r
        ON d.refclassid = 'pg_catalog.pg_class'::regclass AND r.oid = d.refobjid
    LEFT JOIN routine f
        ON d.refclassid = 'pg_catalog.pg_proc'::regclass AND f.oid = d.refobjid
    WHERE d.deptype = 'n' AND (r.oid IS NOT NULL OR f.oid IS NOT NULL)
        AND d.classid IN (
            'pg_catalog.pg_rewrite'::regclass, 'pg_catalog.pg_policy'::regclass,
            'pg_catalog.pg_attrdef'::regclass, 'pg_catalog.pg_proc'::regclass
        )
), foreign_key AS (
    SELECT parent.name AS parent, child.name AS child, k.*
    FROM pg_catalog.pg_constraint k
    JOIN relation parent ON parent.oid = k.confrelid
    JOIN relation child ON child.oid = k.conrelid
    WHERE k.contype = 'f'
        AND (k.confdeltype IN ('c', 'n', 'd') OR k.confupdtype IN ('c', 'n', 'd'))
)
SELECT 'replica' AS kind, '' AS name, '' AS target, '' AS detail
WHERE pg_is_in_recovery()
UNION SELECT
    CASE WHEN w.ev_type <> '1' THEN 'rule' WHEN u.is_table THEN 'view_table'
    ELSE 'read' END,
    r.name, u.name,
    CASE w.ev_type WHEN '2' THEN 'update' WHEN '3' THEN 'insert' ELSE 'delete' END
FROM pg_catalog.pg_rewrite w
JOIN relation r ON r.oid = w.ev_class AND r.relkind <> 'm'
JOIN used u ON u.catalog = w.tableoid AND u.objid = w.oid
WHERE w.ev_type <> '1' OR u.refobjid <> r.oid
UNION SELECT 'read', r.name, u.name, ''
FROM pg_catalog.pg_policy y JOIN relation r ON r.oid = y.polrelid
JOIN used u ON u.catalog = y.tableoid AND u.objid = y.oid
UNION SELECT 'rule', r.name, u.name, 'insert'
FROM pg_catalog.pg_attrdef a JOIN relation r ON r.oid = a.adrelid
JOIN used u ON u.catalog = a.tableoid AND u.objid = a.oid AND NOT u.is_table
UNION SELECT 'part', parent.name, regexp_replace(part.name, '[0-9]+', '0', 'g'), ''
FROM pg_catalog.pg_inherits i
JOIN relation parent ON parent.oid = i.inhparent
JOIN relation part ON part.oid = i.inhrelid
UNION SELECT 'on_delete', parent, child,
    CASE confdeltype WHEN 'c' THEN 'CASCADE' ELSE '' END
FROM foreign_key WHERE confdeltype IN ('c', 'n', 'd')
UNION SELECT 'on_update', parent, child, a.attname::text
FROM foreign_key
JOIN pg_catalog.pg_attribute a ON a.attrelid = confrelid AND a.attnum = ANY (confkey)
WHERE confupdtype IN ('c', 'n', 'd')
UNION SELECT 'trigger', r.name, f.name, concat_ws(' ',
    CASE WHEN t.tgtype & 4 > 0 THEN 'insert' END,
    CASE WHEN t.tgtype & 40 > 0 THEN 'delete' END,
    CASE WHEN t.tgtype & 16 > 0 THEN 'update' END)
FROM pg_catalog.pg_trigger t
JOIN relation r ON r.oid = t.tgrelid JOIN routine f ON f.oid = t.tgfoid
UNION SELECT 'trigger_code', name, '', body
FROM routine
WHERE oid IN (SELECT tgfoid FROM pg_catalog.pg_trigger)
AND NOT (is_extension AND name IN (
    'autoinc', 'check_primary_key', 'insert_blocker', 'insert_username', 'lo_manage',
    'moddatetime', 'triggered_change_notification'
))
UNION SELECT 'routine', name, access, body
FROM routine WHERE NOT is_trigger AND NOT is_extension AND tree IS NULL
UNION SELECT kind, f.name || '()', u.name, ''
FROM routine f
JOIN used u ON u.catalog = 'pg_catalog.pg_proc'::regclass AND u.objid = f.oid
CROSS JOIN (VALUES ('read'), ('write')) AS kinds (kind)
WHERE NOT f.is_extension AND f.tree IS NOT NULL
    AND (kind = 'read' OR NOT u.is_table OR f.tree ~ ':commandType [2-5] ')
"""

_MYSQL: Final = """
SELECT 'replica' AS kind, CAST('' AS BINARY) AS name, CAST('' AS BINARY) AS target,
    CAST('' AS BINARY) AS detail
FROM DUAL
WHERE @@read_only OR @@innodb_read_only /*M! OR EXISTS (
    SELECT 1 FROM information_schema.GLOBAL_STATUS
    WHERE VARIABLE_NAME = 'SLAVE_RUNNING' AND VARIABLE_VALUE <> 'OFF'
) */
UNION ALL SELECT 'view', TABLE_NAME, IS_UPDATABLE, VIEW_DEFINITION
FROM information_schema.VIEWS WHERE TABLE_SCHEMA = DATABASE()
UNION ALL SELECT 'on_delete', REFERENCED_TABLE_NAME, TABLE_NAME, DELETE_RULE
FROM information_schema.REFERENTIAL_CONSTRAINTS
WHERE CONSTRAINT_SCHEMA = DATABASE() AND DELETE_RULE NOT IN ('RESTRICT', 'NO ACTION')
UNION ALL SELECT 'on_update', k.REFERENCED_TABLE_NAME, k.TABLE_NAME,
    k.REFERENCED_COLUMN_NAME
FROM information_schema.REFERENTIAL_CONSTRAINTS r
JOIN information_schema.KEY_COLUMN_USAGE k
    ON k.CONSTRAINT_NAME = r.CONSTRAINT_NAME AND k.TABLE_NAME = r.TABLE_NAME
WHERE r.CONSTRAINT_SCHEMA = DATABASE() AND k.TABLE_SCHEMA = DATABASE()
    AND r.UPDATE_RULE NOT IN ('RESTRICT', 'NO ACTION')
    AND k.REFERENCED_TABLE_NAME IS NOT NULL
UNION ALL SELECT 'trigger', EVENT_OBJECT_TABLE, TRIGGER_NAME, EVENT_MANIPULATION
FROM information_schema.TRIGGERS WHERE EVENT_OBJECT_SCHEMA = DATABASE()
UNION ALL SELECT 'trigger_code', TRIGGER_NAME, '', ACTION_STATEMENT
FROM information_schema.TRIGGERS WHERE EVENT_OBJECT_SCHEMA = DATABASE()
UNION ALL SELECT 'routine', ROUTINE_NAME,
    CASE SQL_DATA_ACCESS WHEN 'NO SQL' THEN 'none' WHEN 'READS SQL DATA' THEN 'read'
    ELSE 'write' END,
    ROUTINE_DEFINITION
FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = DATABASE()
"""

_SQLITE: Final = """
WITH foreign_key AS (
    SELECT m.name AS child, k.* FROM sqlite_master m, pragma_foreign_key_list(m.name) k
    WHERE m.type = 'table' AND instr(lower(m.sql), 'references')
)
SELECT 'view' AS kind, name, 'NO' AS target, sql AS detail
FROM sqlite_master WHERE type = 'view'
UNION ALL SELECT 'sqlite_trigger', tbl_name, name, sql
FROM sqlite_master WHERE type = 'trigger'
UNION ALL SELECT 'replacing', name, '', '' FROM sqlite_master
WHERE type = 'table' AND instr(lower(sql), 'conflict') AND instr(lower(sql), 'replace')
UNION ALL SELECT 'on_delete', "table", child, on_delete
FROM foreign_key WHERE on_delete NOT IN ('RESTRICT', 'NO ACTION')
UNION ALL SELECT 'on_update', "table", child, coalesce(
    "to",
    (SELECT max(name) FROM pragma_table_info("table") WHERE pk HAVING count(*) = 1)
)
FROM foreign_key WHERE on_update NOT IN ('RESTRICT', 'NO ACTION')
"""

CATALOG_QUERIES: Final = {
    "postgresql": _POSTGRESQL,
    "mysql": _MYSQL,
    "mariadb": _MYSQL,
    "sqlite": _SQLITE,
}

_POSTGRESQL_COLUMNS: Final = """
WITH relation AS (
    SELECT c.oid, c.relname::text AS name, c.relnamespace,
        c.relkind = 'r' AND NOT (c.relhasrules OR c.relrowsecurity)
        AND c.oid NOT IN (
            SELECT tgrelid FROM pg_catalog.pg_trigger WHERE NOT tgisinternal
            UNION SELECT inhrelid FROM pg_catalog.pg_inherits
            UNION SELECT inhparent FROM pg_catalog.pg_inherits
        ) AS is_plain
    FROM pg_catalog.pg_class c
    WHERE c.oid >= 16384 AND c.relkind IN ('r', 'p', 'v', 'm', 'f')
        AND c.relpersistence <> 't'
), foreign_key AS (
    SELECT DISTINCT ON (k.conrelid, k.conkey)
        k.conrelid, k.conkey, p.relname::text AS parent, a.attname::text AS target
    FROM pg_catalog.pg_constraint k
    JOIN pg_catalog.pg_class p ON p.oid = k.confrelid
    JOIN pg_catalog.pg_attribute a ON a.attrelid = p.oid AND a.attnum = k.confkey[1]
    WHERE k.contype = 'f' AND k.convalidated AND cardinality(k.conkey) = 1
    ORDER BY 1, 2, 3, 4
)
SELECT name, '' AS field, 'opaque' AS kind, '' AS is_primary, '' AS parent, '' AS target
FROM relation WHERE NOT is_plain
UNION SELECT r.name, a.attname::text,
    CASE WHEN a.attgenerated <> '' THEN 'derived'
    WHEN a.atttypid IN (16, 20, 21, 23) THEN 'integer'
    WHEN a.atttypid = 2950 THEN 'uuid'
    WHEN a.atttypid IN (25, 1042, 1043) AND l.collisdeterministic THEN 'text' END,
    k.contype::text, f.parent, f.target
FROM relation r
JOIN pg_catalog.pg_attribute a
    ON a.attrelid = r.oid AND a.attnum > 0 AND NOT a.attisdropped
LEFT JOIN pg_catalog.pg_collation l ON l.oid = a.attcollation
LEFT JOIN pg_catalog.pg_constraint k
    ON k.conrelid = r.oid AND k.contype = 'p' AND k.conkey = ARRAY[a.attnum]
LEFT JOIN foreign_key f ON f.conrelid = r.oid AND f.conkey = ARRAY[a.attnum]
WHERE r.is_plain
"""

# Without a strict mode, the server changes a value that does not fit into its column.
_MYSQL_COLUMNS: Final = """
SELECT c.TABLE_NAME AS name, c.COLUMN_NAME AS field,
    CASE WHEN c.EXTRA REGEXP 'on update|(virtual|stored) generated' THEN 'derived'
    WHEN @@sql_mode NOT REGEXP 'STRICT' THEN ''
    WHEN c.EXTRA REGEXP 'auto_increment' AND p.field IS NULL THEN ''
    WHEN c.DATA_TYPE REGEXP '^(tiny|small|medium|big)?int$' THEN 'integer'
    WHEN c.DATA_TYPE = 'uuid' THEN 'uuid'
    WHEN c.DATA_TYPE IN ('char', 'varchar') AND c.COLLATION_NAME REGEXP
        '^latin1_swedish_ci$|^(ascii|latin1|utf8[mb34]*)_(0900_|uca1400_)?(nopad_)?\
(bin|general_ci|unicode_ci|unicode_520_ci|a[is]_c[is])$' THEN 'collated' END AS kind,
    p.field AS is_primary, f.parent, f.target
FROM information_schema.COLUMNS c
LEFT JOIN (
    SELECT TABLE_NAME AS name, MIN(COLUMN_NAME) AS field
    FROM information_schema.KEY_COLUMN_USAGE
    WHERE TABLE_SCHEMA = DATABASE() AND CONSTRAINT_NAME = 'PRIMARY'
    GROUP BY TABLE_NAME HAVING COUNT(*) = 1
) p ON p.name = c.TABLE_NAME AND p.field = c.COLUMN_NAME
LEFT JOIN (
    SELECT TABLE_NAME AS name, MIN(COLUMN_NAME) AS field,
        MIN(REFERENCED_TABLE_NAME) AS parent, MIN(REFERENCED_COLUMN_NAME) AS target
    FROM information_schema.KEY_COLUMN_USAGE
    WHERE TABLE_SCHEMA = DATABASE() AND REFERENCED_TABLE_SCHEMA = DATABASE()
    GROUP BY TABLE_NAME, CONSTRAINT_NAME HAVING COUNT(*) = 1
) f ON f.name = c.TABLE_NAME AND f.field = c.COLUMN_NAME AND @@foreign_key_checks
WHERE c.TABLE_SCHEMA = DATABASE()
UNION ALL SELECT TABLE_NAME, '', 'opaque', '', '', '' FROM information_schema.TABLES
WHERE TABLE_SCHEMA = DATABASE()
    AND NOT (TABLE_TYPE = 'BASE TABLE' AND ENGINE = 'InnoDB')
UNION ALL SELECT EVENT_OBJECT_TABLE, '', 'opaque', '', '', ''
FROM information_schema.TRIGGERS WHERE EVENT_OBJECT_SCHEMA = DATABASE()
"""

_SQLITE_COLUMNS: Final = """
SELECT m.name, c.name AS field,
    CASE WHEN c.hidden THEN 'derived'
    WHEN c.type LIKE '%int%' OR c.type IN ('bool', 'BOOL', 'BOOLEAN') THEN 'integer'
    WHEN (c.type LIKE '%char%' OR c.type LIKE '%text%') AND m.sql NOT LIKE '%collate%'
    THEN 'text' END AS kind,
    nullif(c.pk AND (SELECT max(pk) FROM pragma_table_info(m.name)) = 1, 0)
        AS is_primary,
    k."table" AS parent, k."to" AS target
FROM sqlite_master m JOIN pragma_table_xinfo(m.name) c
LEFT JOIN pragma_foreign_key_list(m.name) k
    ON k."from" = c.name AND (SELECT foreign_keys FROM pragma_foreign_keys)
    AND (SELECT count(*) FROM pragma_foreign_key_list(m.name) WHERE id = k.id) = 1
WHERE m.type = 'table' AND m.rootpage
UNION ALL SELECT tbl_name, '', 'opaque', '', '', '' FROM sqlite_master
WHERE type IN ('trigger', 'view') OR sql LIKE '%conflict%replace%'
"""

COLUMN_QUERIES: Final = {
    "postgresql": _POSTGRESQL_COLUMNS,
    "mysql": _MYSQL_COLUMNS,
    "mariadb": _MYSQL_COLUMNS,
    "sqlite": _SQLITE_COLUMNS,
}
"""Each row is a `layouts.ColumnFact`. Only a project with `rows=True` asks."""

_MYSQL_ISOLATION: Final = (
    "SHOW SESSION VARIABLES "
    "WHERE Variable_name IN ('tx_isolation', 'transaction_isolation')"
)
ISOLATION_QUERIES: Final = {
    "postgresql": (
        "SELECT current_setting('transaction_isolation') AS own, "
        "current_setting('default_transaction_isolation') AS later"
    ),
    "mysql": _MYSQL_ISOLATION,
    "mariadb": _MYSQL_ISOLATION,
}

POSTGRESQL_POSITION: Final = """
SELECT pg_is_in_recovery() AS is_replica,
    extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp()) AS age,
    pg_last_wal_receive_lsn() <= pg_last_wal_replay_lsn()
        AND EXISTS (SELECT FROM pg_catalog.pg_stat_wal_receiver) AS is_idle
"""
MYSQL_POSITION: Final = "SHOW REPLICA STATUS"
