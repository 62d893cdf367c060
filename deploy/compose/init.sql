-- The list that catalog.yaml reads. Tenure creates the table `trades` itself.
CREATE TABLE feeds (symbol text PRIMARY KEY, enabled boolean NOT NULL DEFAULT true);
INSERT INTO feeds (symbol) VALUES ('acme'), ('globex'), ('hooli'), ('initech'), ('umbrella'), ('wonka');
