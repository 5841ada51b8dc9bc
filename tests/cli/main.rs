//! Tests the program as users run it: real processes, signals, full disks, damaged files.

mod advice;
mod arithmetic;
mod audit;
mod audited_choices;
mod audited_inputs;
mod bad_config;
mod bad_files;
mod bench;
mod billing;
#[path = "../support/chats.rs"]
mod chat_data;
mod chat_messages;
mod chat_output;
mod chat_templates;
mod chats;
mod commands;
mod config;
mod continued_runs;
mod conversation;
mod corpora;
#[path = "../support/damage.rs"]
mod damage;
mod dataset;
mod dataset_reports;
#[path = "../support/datasets.rs"]
mod datasets;
mod document_masking;
mod eval;
mod federation;
#[cfg(target_os = "linux")]
mod file_errors;
mod fine_tuning;
mod forged_models;
mod founding;
mod full_disk;
mod generate;
mod gguf;
mod golden_runs;
mod grow;
mod heldout;
mod hostile_dirs;
mod hub;
mod hub_datasets;
mod hugging_face;
mod hugging_face_files;
mod intact_models;
mod interrupted;
mod killed_ranks;
mod launch;
mod layouts;
mod library;
mod live_terminal;
#[cfg(target_os = "linux")]
mod login_nodes;
mod lora;
mod mistakes;
mod mixture;
mod model_handle;
mod outputs;
mod own_files;
#[cfg(target_os = "linux")]
mod page_fixtures;
mod parquet_bombs;
mod plan;
mod prefix_cache;
mod prepare;
mod privacy;
mod private_member;
mod private_names;
mod process;
#[allow(dead_code, reason = "the federation's tests use the rest")]
#[path = "../support/program.rs"]
mod program;
mod provenance;
mod proxy;
mod published_exports;
mod raw_data;
mod readers;
mod real_parents;
mod report;
mod resolution;
mod round_trip;
mod scores;
mod serve;
mod serve_clients;
mod settings;
#[cfg(target_os = "linux")]
mod shared_libraries;
mod shell;
mod simulate;
mod stages;
#[path = "../support/hub.rs"]
mod stand_in_hub;
mod starts;
mod status;
mod stored_files;
mod structured_output;
mod surroundings;
#[path = "../support/sweep.rs"]
mod sweep;
mod tasks;
mod tensorboard;
#[path = "../support/terminal.rs"]
mod terminal;
mod terminal_text;
mod token_files;
mod train_flags;
mod trained_text;
#[path = "../support/transcript.rs"]
mod transcript;
mod verify;
mod warnings;
