-- A small shop with the traps of a real schema. tables.py moves it to Hearth and back.
SELECT setseed(0.5);

CREATE TABLE customer (
  customer_id serial PRIMARY KEY,
  customer jsonb,
  name text,
  country text,
  active boolean NOT NULL,
  joined timestamptz NOT NULL,
  avatar bytea,
  tags text[],
  grid int[][],
  balance numeric,
  score float8,
  events jsonb[]
);
INSERT INTO customer (customer, name, country, active, joined, tags, balance, score)
SELECT jsonb_build_object('plan', (ARRAY['free', 'team'])[1 + n % 2], 'seats', n % 7), 'Customer ' || n,
  (ARRAY['DK', 'NO', 'SE', NULL])[1 + n % 4], n % 3 > 0, '2026-01-01 00:00Z'::timestamptz + n * interval '41 h',
  (ARRAY['new', 'vip', 'late'])[1 : n % 4], round((random() * 1000)::numeric, 2), random()
FROM generate_series(1, 200) n;
INSERT INTO customer (customer, name, active, joined, avatar, tags, grid, balance, score) VALUES
  ('"123"', '', true, '1999-12-31 23:59:59.999999+05:45', '\x00ff5c0a', ARRAY['a"b', 'c\d', 'NULL', NULL, '', '{,}'],
    '{{1,2},{NULL,4}}', 12345678901234567890.123456789012345678900, 1e100),
  ('[1.10, {"a": null}]', E'a,"b"\\ \r\n\\.\né', false, 'infinity', '', '{}', NULL, 'NaN', '-Infinity'),
  (NULL, 'NULL', false, '2026-03-29 02:30+02', NULL, NULL, NULL, -0.10, 0.1::float8 + 0.2::float8);
UPDATE customer SET events = ARRAY['"123"', '[1, 2]', NULL, '{"a": true}']::jsonb[] WHERE customer_id = 201;

CREATE TABLE payment (
  payment_id bigserial PRIMARY KEY,
  customer_id int NOT NULL,
  amount numeric(8, 2) NOT NULL,
  paid_at timestamptz NOT NULL,
  refunded_at timestamptz
);
INSERT INTO payment (customer_id, amount, paid_at)
SELECT 1 + floor(random() * 150), round((random() * 120)::numeric, n % 3), '2026-01-01 00:00Z'::timestamptz + n * interval '197 min'
FROM generate_series(1, 2500) n;
-- Only the last rows have this column's type.
UPDATE payment SET refunded_at = paid_at + interval '36 h' WHERE payment_id > 2400;
INSERT INTO payment VALUES (-9223372036854775808, 1, 0, '2026-01-01 00:00Z'), (9223372036854775807, 1, 5, '2026-01-31 23:30Z');

CREATE TABLE stock (
  warehouse text,
  product uuid,
  day date,
  quantity int,
  PRIMARY KEY (warehouse, product, day)
);
INSERT INTO stock
SELECT warehouse, md5(product::text)::uuid, '2026-01-01'::date + day, nullif(floor(random() * 9), 0)
FROM unnest(ARRAY['Oslo #2', 'Oslo', '100% a/b', '']) warehouse, generate_series(1, 5) product, generate_series(0, 9) day;
