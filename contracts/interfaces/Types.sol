// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

// The market's types. Amounts are in the token's base units, and times are in seconds.

// The time of an event that is not scheduled.
uint40 constant NEVER = type(uint40).max;

/// @notice A constructor refuses this value.
error BadConfig(string field);

/// @notice What a market fixes for ever.
struct Config {
    address coordinator;
    uint16 coordinatorFeeBps; // In hundredths of a percent, on top of all pay.
    uint32 acceptancePeriod; // A job ends if its verifier does not accept it within this time.
    uint32 minHoldPeriod; // A worker cannot leave an open job for this long after its claim.
    uint32 gracePeriod; // Records are still taken for this long after a job is closed.
    uint96 minStake;
    uint96 minDeposit;
    Bounds bounds;
}

/// @notice The upper bounds of all terms in a deployment.
struct Bounds {
    uint16 maxStages;
    uint16 maxSlots; // Stages times replicas.
    uint32 maxSteps;
    uint32 maxDuration; // From posting to the deadline.
    uint16 maxAllowedWorkers;
    uint96 maxPrice;
    uint96 maxStake;
}

/// @notice What a submitter fixes when it posts a job.
struct Terms {
    bytes32 jobFile; // The digest of the job file.
    uint16 stages; // The model is split into this many pipeline stages.
    uint16 replicas; // This many pipelines train in parallel.
    uint32 steps; // The steps of all replicas together.
    uint40 deadline; // Slots can be claimed before this time.
    uint96 verifierPrice; // The verifier gets this for a step.
    uint96 price; // A worker's price is for one step of one stage.
    uint96 startFee; // The verifier gets this at the acceptance.
    uint96 storageFee; // The coordinator gets this in proportion to the recorded steps.
    uint96 stake; // What a slot reserves of its worker's stake. A slash takes half as much.
    uint96 deposit; // The part of that stake which a drop can burn.
    address verifier; // It sends the job's records and settlements, and so is trusted with the budget.
    address[] allowedWorkers; // An empty list allows everybody.
}

/// @notice The progress of a job.
struct Job {
    address submitter;
    uint40 closesAt; // Slots can be claimed before this time. See `Market._scheduleClose`.
    uint40 endsAt; // Records are taken before this time.
    bool claimed; // Whether any slot was ever claimed.
    bool refunded; // Whether the final refund is made.
    uint128 budget;
    uint40 number; // The short number that user interfaces show. It counts from 1.
    uint40 postedAt;
    uint40 acceptedAt; // Or 0.
    bool lacksVerifier; // Whether the removal of its verifier has ended the job. Only views set it.
    uint128 paid; // The released and the burnt pay, and the verifier's earnings. The coordinator's fees come on top.
    uint32 recordedSteps; // The recorded steps of the stage that has the most.
    uint32 rounds;
    uint16 openLeases; // The leases that have neither left nor been dropped.
    uint48 newestRecordBlock; // The block with the newest `RoundClosed` event, or with `JobPosted` at first.
    bytes32 newestRecord; // Its digest, or the job's id at first.
    uint128 refund; // The sum of the refunds so far.
    PayrollTotals payroll;
    uint32[] stepsLeft; // The steps that can still be recorded, for each stage.
}

/// @notice Names one claim of a slot within a job. Leases count from 1 for each slot.
struct LeaseId {
    uint16 slot;
    uint32 lease;
}

/// @notice One claim of a slot. The stage of a slot is its number modulo the job's stages.
struct Lease {
    address worker;
    uint40 endsAt; // The lease is over from this time on.
    bool dropped;
    bool burnt; // Whether the drop has burnt the deposit.
    bool slashed; // Whether a report about this lease has slashed its account.
    address key; // The sender of the claim. It signs the updates, whatever hot key the account names later.
    uint64 slashedBlock; // The block with the court's `StakeSlashed` event, so that clients need not search.
    uint128 earned; // The price of its recorded steps, whatever has become of that pay.
    uint40 claimedAt;
    uint40 slashableUntil; // Only views set it.
    bytes32 job;
    LeaseId id;
}

/// @notice Names one claim of a slot among all jobs.
struct Claim {
    bytes32 job;
    LeaseId id;
}

/// @notice The steps that a round record books for one lease.
struct Work {
    uint16 slot;
    uint32 lease;
    uint32 steps;
    bytes32 newestUpdate; // The digest of the update of the last of these steps.
}

/// @notice What the verifier sends at the end of a round. A job's first record is its acceptance.
/// @dev The market publishes the newest updates, the checkpoint, the roster and the cursors. It bounds only their size.
struct RoundRecord {
    bytes32 job;
    bytes32 parent; // The digest of the job's newest record, or the job's id at first.
    Work[] work;
    bytes32 checkpoint; // The digest of the checkpoint's manifest.
    LeaseId[] roster; // The workers of the next round, by replica and then by stage. Lease 0 is a gap.
    uint32[] cursors; // The next batch of each replica.
    LeaseId[] dropped; // The leases that lose their slots. Their workers may claim again.
    LeaseId[] faulty; // Those among them with a false or malformed step.
    bool last; // Whether the job ends with this record.
}

/// @notice What has become of the pay for a step.
enum PayState {
    Unrecorded,
    Held,
    Released,
    Frozen,
    Burnt,
    Returned
}

/// @notice The result of the replay behind a settlement.
enum Outcome {
    Passed, // The replay has matched, and the pay is released.
    Failed, // The account's own step is false, and the pay is frozen.
    Spoiled, // The first false stage of the pipeline was another account's, and the pay is burnt.
    Damaged // True steps no longer train the model, and the pay is frozen.
}

/// @notice A verifier's decision on some held steps of one account.
struct Settlement {
    uint32 number; // Each number applies once in a job, and numbers apply in any order.
    address worker;
    uint48 steps;
    Outcome outcome;
    uint32 firstMergedRound; // The first record that has merged any of these steps into the model, or 0.
}

/// @notice Recorded steps, by the state of their pay. Each stage's steps count, so the pay is steps times the price.
struct StepTotals {
    uint48 held;
    uint48 released;
    uint48 frozen;
    uint48 burnt;
    uint48 returned;
}

/// @notice The pay of all workers of a job.
struct PayrollTotals {
    StepTotals steps;
    uint48 settledSteps; // The steps for which the verifier has earned its price.
    uint40 settledAt; // When held or frozen pay was last settled, slashed or decided by the owner, or 0.
    uint32 highestSettlement; // The highest number that has applied, or 0.
    uint32 falseUpdates; // The settlements that have failed merged steps. Each stands for one failed replay.
    uint32 firstSuspectRound; // The lowest `firstMergedRound` of a failed or damaged settlement, or 0.
    bool damaged; // Whether a settlement has had the outcome `Damaged`.
}

/// @notice One account's pay and stake in one job, over all its leases.
struct Position {
    bytes32 job;
    address worker;
    StepTotals steps;
    uint128 reserved; // The stake that the job reserves now. A slash takes half of it.
    uint40 reservedUntil; // When that stake is free if nothing else happens, or 0 if there is none.
    uint40 heldSince; // When its held pay began, or was last settled in part. It is 0 without held pay.
    uint32 passes; // The settlements that have released some of its pay.
    bool slashed;
}
