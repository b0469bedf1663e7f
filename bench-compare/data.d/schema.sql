CREATE TABLE plain (id integer PRIMARY KEY, value jsonb NOT NULL);
CREATE TABLE indexed (LIKE plain INCLUDING ALL);
CREATE INDEX ON indexed ((value -> 'n'));
INSERT INTO plain SELECT id, jsonb_build_object('n', id) FROM generate_series(1, :keys) id;
INSERT INTO indexed SELECT * FROM plain;
VACUUM ANALYZE;
