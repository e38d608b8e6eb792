-- Writes postgresql.tsv, which is the output of PostgreSQL 18.6:
-- psql --no-psqlrc --quiet --tuples-only --no-align --file postgresql.sql >postgresql.tsv
\pset fieldsep '\t'
SELECT setseed(0.5) \g /dev/null

CREATE FUNCTION pg_temp.in_zone(t timestamptz, zone text) RETURNS text AS $$
BEGIN
  PERFORM set_config('TimeZone', zone, true);
  RETURN to_jsonb(t)::text || e'\t' || to_jsonb(t::text)::text;
END $$ LANGUAGE plpgsql;

SELECT 'time', pg_temp.in_zone(t, 'UTC'), pg_temp.in_zone(t, 'Europe/Berlin'),
       pg_temp.in_zone(t, 'America/St_Johns'), to_jsonb(t AT TIME ZONE 'UTC')
FROM (
  SELECT unnest('{-infinity, 0044-03-15 12:00Z BC, 0001-12-31 23:59:59.9Z BC, 0001-01-01 00:00Z,
    1850-01-01 00:00Z, 2026-10-25 00:30Z, 2026-10-25 01:15Z, 2026-10-25 01:30Z, 2027-01-01 00:00Z,
    2027-01-01 00:00:00.25Z, 2027-01-01 00:00:00.2501Z, 9999-12-31 23:30Z, 294276-01-01 00:00Z,
    infinity}'::timestamptz[])
  UNION SELECT to_timestamp(round(((random() - 0.3) * 10 ^ (8 + n % 4))::numeric, n % 7))
  FROM generate_series(1, 26) n
) times (t) ORDER BY t;

SELECT 'number', to_jsonb(x), to_jsonb(x::text), to_jsonb(x * 1.000)
FROM (
  SELECT unnest('{-Infinity, -1e40, -10, -9.50, -9.49, -1e-40, 0.00, 1e-40, 0.1, 0.10000000000000000001,
    9.50, 10, 1e40, Infinity, NaN}'::numeric[])
  UNION SELECT round(((random() - 0.5) * 10 ^ (n % 12))::numeric, n % 9) FROM generate_series(1, 25) n
) numbers (x) ORDER BY x;
