//! A cluster of release 0.3.0 can be upgraded with all nodes stopped, and its command line keeps working.

use super::{all_stopped, command_line};

const VERSION: &str = "0.3.0";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_with_all_nodes_stopped_works_on_the_embedded_store() {
    all_stopped::assert_upgrade_works_on_the_embedded_store(VERSION).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_with_all_nodes_stopped_works_on_a_store_in_postgresql() {
    all_stopped::assert_upgrade_works_on_a_store_in_postgresql(VERSION).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cli_of_0_3_0_works_against_a_new_server() {
    command_line::assert_command_line_works(VERSION).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_catalog_gap_and_export_commands_of_0_3_0_work_against_a_new_server() {
    command_line::assert_catalog_gap_and_export_commands_work(VERSION).await;
}
