-- PostgreSQL's side of calls, queue and workflows.
CREATE TABLE stock (sku int PRIMARY KEY, remaining bigint NOT NULL);
CREATE TABLE orders (id bigserial PRIMARY KEY, sku int, n int);
CREATE TABLE jobs (id bigserial PRIMARY KEY, due timestamptz NOT NULL DEFAULT now(), data text);
CREATE INDEX ON jobs (due);
INSERT INTO stock SELECT generate_series(1, :keys), 1000000000;

CREATE FUNCTION take(article int, wanted int) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE rest bigint;
BEGIN
  UPDATE stock SET remaining = remaining - wanted WHERE sku = article AND remaining >= wanted
    RETURNING remaining INTO rest;
  IF NOT FOUND THEN RAISE 'too few left'; END IF;
  INSERT INTO orders (sku, n) VALUES (article, wanted);
  RETURN rest;
END $$;

-- Takes and finishes jobs in one commit. The settings keep the index in plans for an empty table.
CREATE FUNCTION work(most int) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE finished bigint;
BEGIN
  DELETE FROM jobs WHERE id = ANY (ARRAY(
    SELECT id FROM jobs WHERE due <= now() ORDER BY due LIMIT most FOR UPDATE SKIP LOCKED));
  GET DIAGNOSTICS finished = ROW_COUNT;
  RETURN finished;
END $$;

VACUUM ANALYZE stock;
