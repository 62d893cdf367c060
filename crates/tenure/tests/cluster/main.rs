//! Tests that run clusters of real processes, with real database servers and a browser. Part of `cargo xtask test`.

#[path = "../support/mod.rs"]
mod support;

mod another_table;
mod backfill;
mod bad_feeds;
#[cfg(all(feature = "kafka", feature = "mqtt", feature = "nats"))]
mod brokers;
mod busy_nodes;
mod catalog;
mod containers;
mod customer;
mod damaged_data;
mod data_health;
mod dashboard;
mod data_loss;
mod demo;
mod deployment;
mod deployments;
mod directors;
mod dps;
mod drain;
mod edc;
mod elsewhere;
mod events;
mod facts;
mod failover;
mod formats;
mod founded_anew;
mod freeze;
mod gap_commands;
mod gap_history;
mod gap_verdicts;
mod hosts;
mod http_source;
mod inputs;
#[cfg(feature = "kafka")]
mod interop;
mod join;
mod journal;
mod kept_positions;
mod lagging_replica;
mod ledger_privileges;
mod live;
mod lost_fence;
mod manual;
mod metrics;
mod node_files;
mod paging;
mod power_loss;
mod preview;
mod quorum_loss;
mod refresh_tokens;
mod rejected_records;
mod released;
mod repeats;
mod replay_failover;
mod rollback;
mod secret;
mod several_tables;
#[cfg(feature = "mongodb")]
mod sink_mongodb;
#[cfg(all(feature = "mysql", feature = "s3"))]
mod sinks;
mod slow_database;
mod stop;
mod table_errors;
mod tail;
mod tokens;
mod twelve_jobs;
mod upstreams;
mod verify;
mod verify_bed;
mod verify_excuses;
mod verify_live;
mod verify_offsets;
