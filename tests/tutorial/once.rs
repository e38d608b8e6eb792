// .ci/unpack-crates appends this to the tutorial's program, after the edits for `Once` and `Role`.

#[tokio::test]
async fn a_long_note_gets_each_line_once() -> Result<(), hearth::BoxError> {
    let cluster = hearth::testing::Cluster::start(1, app).await?;
    let line = "x".repeat(10_000);
    for number in ["1", "2", "2", "3"] {
        let request = ureq::post(cluster.url(0) + "/notes/diary").header("idempotency-key", number);
        assert_eq!(request.send(&line)?.body_mut().read_to_string()?, number);
    }
    Ok(())
}
