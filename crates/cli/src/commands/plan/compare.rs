//! `tenure plan --compare hashing`: compares Tenure's placement of the flows with three hashing methods.

use std::{path::PathBuf, sync::Arc};

use clap::{Args, value_parser};
use comfy_table::Table;
use tenure_api::views::{CompareWith, ComparisonView, PlanView};
use tenure_control::{
    cluster_state::{ClusterState, Stored},
    placement::{
        NodeSlot, PlacementInput,
        hashing::unevenness,
        input::{Labels, Require, SlotState},
    },
    store_entry::Flow,
};
use tenure_document::{
    features::Features,
    id::{Revision, SessionId},
    release::Release,
};
use tenure_system::document_files;

use super::plot::{Plot, ignores, title};
use crate::commands::{ClientOptions, failure, failure::Failure, format::Format, show, with_client};

#[derive(Args)]
pub(in crate::commands) struct Compare {
    /// Compare Tenure's placement with another method, using the same flows and nodes.
    #[arg(long, value_name = "METHOD")]
    compare: Option<CompareWith>,
    /// Also write the comparison to this file as an SVG chart.
    #[arg(long, value_name = "FILE", requires = "compare")]
    svg: Option<PathBuf>,
    /// Use these flow documents instead of a cluster's flows: files, directories, or - for standard input.
    #[arg(short, long = "file", value_name = "FILE", num_args = 1.., requires_all = ["compare", "nodes"])]
    files: Vec<String>,
    /// Number of identical nodes to place the flows from --file on, from 1 to 1000.
    #[arg(long, value_name = "N", requires = "files", value_parser = value_parser!(u64).range(1..=1000))]
    nodes: Option<u64>,
}

impl Compare {
    pub(in crate::commands) fn is_requested(&self) -> bool {
        self.compare.is_some()
    }

    pub(in crate::commands) fn run(&self, options: &ClientOptions) -> Result<(), Failure> {
        if let Some(nodes) = self.nodes {
            return self.show(options.output, &ComparisonView::of(&self.of_files(nodes)?, &[]));
        }
        with_client(options, async |client| {
            let plan: PlanView = client.get(&["v1", "plan"], &[("compare", "hashing".into())]).await?;
            match plan.comparison {
                Some(it) if it.flows > 0 && !it.nodes.is_empty() => self.show(options.output, &it),
                Some(_) | None => Err(Failure::failed(
                    "the cluster has no flows, or no nodes that run flows; use `-f FILE --nodes N` to compare without a \
                     cluster",
                )),
            }
        })
    }

    fn of_files(&self, nodes: u64) -> Result<PlacementInput, Failure> {
        let all = document_files::read(&self.files)?;
        if !all.errors.is_empty() {
            return Err(Failure::Documents(all.errors));
        }
        if !all.catalogs.is_empty() {
            failure::note("catalogs are ignored, because only a cluster can read their rows");
        }
        if all.flows.is_empty() {
            return Err(Failure::no_document(&self.files));
        }
        let flows = all.flows.into_iter().map(|found| found.spec.into_document());
        let flows = flows.map(|it| (it.id.clone(), Stored::fresh(Arc::new(Flow::new(it)), Revision(1)))).collect();
        let mut input = PlacementInput::build(&ClusterState { flows, ..ClusterState::default() });
        if input.requires.iter().any(|require| !require.labels.is_empty()) {
            failure::note("placement.require is ignored, because the simulated nodes have no labels");
        }
        input.requires.fill(Require::default());
        input.nodes.extend((1..=nodes).map(equal_node));
        Ok(input)
    }

    fn show(&self, format: Format, comparison: &ComparisonView) -> Result<(), Failure> {
        if let Some(file) = &self.svg {
            let written = std::fs::write(file, Plot(comparison).to_string());
            written.map_err(|error| Failure::failed(format!("--svg {}: {error}", file.display())))?;
        }
        if format != Format::Table {
            return show::json(format, comparison);
        }
        show::line(title(comparison))?;
        show::print(&table(comparison))?;
        show::line(
            "(in brackets: the number of flows on the node that leaves, or an even share for the node that joins)",
        )
    }
}

fn equal_node(number: u64) -> NodeSlot {
    let name = format!("n{number:04}").parse().expect("a letter followed by digits is a valid node name");
    NodeSlot {
        name,
        session: SessionId(number),
        labels: Labels::new(),
        release: Release::default(),
        features: Features::ALL,
        capacity: None,
        state: SlotState::Open,
    }
}

fn table(comparison: &ComparisonView) -> Table {
    let measures = 1 + usize::from(comparison.is_measured());
    let mut table = show::table(
        &[&["METHOD", "MAX WEIGHT", "MAX DATA"][..=measures], &["A NODE LEAVES", "A NODE JOINS", "IGNORES"]].concat(),
    );
    for method in &comparison.methods {
        let most = [&method.weights, &method.bytes_per_second].map(|loads| format!("{:.2} x mean", unevenness(loads)));
        let moves = [method.node_goes, method.node_comes].map(|it| format!("{} moved ({})", it.moved, it.needed));
        let ignored = show::or_dash(Some(ignores(method).join(", ")).filter(|it| !it.is_empty()));
        table.add_row([&method.name].into_iter().chain(&most[..measures]).chain(&moves).chain([&ignored]));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed() -> PlacementInput {
        let file = tempfile::NamedTempFile::new().unwrap();
        let flow = |n| {
            format!(
                "---\nid: f{n}\nsource: {{http: {{url: 'http://h/'}}}}\ncodec: {{lines: {{}}}}\nsink: {{stdout: {{}}}}\nplacement: {{require: {{a: b}}}}\n"
            )
        };
        std::fs::write(&file, String::from_iter((0..220).map(flow))).unwrap();
        Compare { compare: None, svg: None, files: vec![file.path().display().to_string()], nodes: None }
            .of_files(10)
            .ok()
            .unwrap()
    }

    #[test]
    fn the_comparison_shows_the_balance_and_the_number_of_moves_for_each_placement_method() {
        let comparison = ComparisonView::of(&listed(), &[]);
        let [ours, consistent, bounded, modulo] = &comparison.methods[..] else { panic!("{comparison:?}") };
        assert_eq!((&ours.weights[..], ours.node_goes.moved, ours.node_comes.moved), (&[22; 10][..], 22, 20));
        assert_eq!(consistent.node_goes.moved as u64, consistent.weights[9]);
        assert_eq!((bounded.weights.iter().max(), bounded.weights.iter().sum()), (Some(&25), 220u64));
        assert!(consistent.weights.iter().max() > Some(&25) && modulo.node_comes.moved > 180);
        assert!(!table(&comparison).to_string().contains("MAX DATA"));
    }

    #[test]
    fn the_comparison_reports_flows_that_cannot_be_placed_for_lack_of_capacity() {
        let mut input = listed();
        input.nodes[9].state = SlotState::Draining;
        input.nodes.iter_mut().for_each(|node| node.capacity = Some(20));
        let ours = &ComparisonView::of(&input, &[]).methods[0];
        assert_eq!((ignores(ours).concat().as_str(), ours.node_goes.moved), ("20 unplaced flows", 0));
    }

    #[test]
    fn the_comparison_reports_that_hashing_ignores_node_labels_and_capacity() {
        let mut input = listed();
        input.nodes[0].capacity = Some(1);
        input.nodes[..9].iter_mut().for_each(|node| node.labels = [("a".into(), "b".into())].into());
        input.requires[1].labels = input.nodes[0].labels.clone();
        let mut comparison = ComparisonView::of(&input, &[7]);
        let (ours, theirs) = (&comparison.methods[0], &comparison.methods[1]);
        assert!(ignores(ours).is_empty());
        assert_eq!(ignores(theirs), [&format!("labels of {} flows", theirs.weights[9]), "capacity of 1 node"]);
        assert_eq!(table(&comparison).to_string().matches("10.00 x mean").count(), 4);
        comparison.nodes[0] = "<b>&".to_owned();
        let plot = Plot(&comparison).to_string();
        assert_eq!((plot.matches("<title>").count(), plot.matches("&lt;b>&amp;").count()), (80, 8));
    }
}
