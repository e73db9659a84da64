//! What 0.1.7 added: the feature `metrics-0-25`, for an exporter on that version of `metrics`.

use metrics_exporter_prometheus::PrometheusBuilder;
use pilotman::blocking::Locks;

#[test]
fn exporter_gets_the_counters_gauges_and_histograms() {
    let exporter = PrometheusBuilder::new().install_recorder().unwrap();
    let locks = Locks::connect("memory://").unwrap();
    locks.mutex("a").acquire().unwrap().release().unwrap();

    let page = exporter.render();
    for metric in ["pilotman_attempts_total counter", "pilotman_holds gauge", "pilotman_hold_seconds summary"] {
        assert!(page.contains(metric), "{metric} is not in:\n{page}");
    }
}
