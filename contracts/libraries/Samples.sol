// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

/// @notice What has become of a sample's pay. A settlement has one of the four values from `Passed` to `Damaged`.
enum Outcome {
    Pending, // The pay is held.
    Passed, // The replay has matched, and the pay is released.
    Failed, // The account's own step is false, and the pay is frozen.
    Spoiled, // The first false stage of the pipeline was another account's, and the pay is burnt.
    Damaged, // The step began from weights that make training cheap, and the pay is frozen.
    Returned, // A slash or the owner has returned the pay to the submitter.
    Granted // The owner has released the pay.
}

/// @notice All updates of one account in some consecutive records of a swarm. Samples and records count from 1.
struct Sample {
    uint32 number;
    address worker;
    uint48 steps;
    uint32 firstRound;
    uint32 lastRound; // The record that has closed it, or 0. If the job's end has closed it, the newest record.
    uint40 openedAt;
    uint32 openedSteps; // The job's recorded steps before its first record.
    bool isExcess; // Whether it was closed because too many samples were open.
    Outcome outcome;
}

/// @notice A `Sample` in one storage slot. It names its account by one of that account's leases, which is shorter.
/// @dev The job's end and a slash change many samples at once, and so neither writes `lastRound` or `outcome`.
struct StoredSample {
    uint16 slot;
    uint32 lease;
    uint48 steps;
    uint32 firstRound;
    uint32 lastRound;
    uint40 openedAt;
    uint32 openedSteps;
    bool isExcess;
    Outcome outcome;
}

/// @notice The verdict on a closed sample, which the verifiers sign.
/// @dev It repeats the worker and the steps, so that it cannot fit other pay after a reorganization.
struct Settlement {
    bytes32 job;
    uint32 sample;
    address worker;
    uint48 steps;
    Outcome outcome;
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
    uint32 numSamples;
    uint32 closedSamples; // The samples up to this number are closed. After the job's end, views show all as closed.
    uint40 nextClosingAt; // A record would close a sample from this time on. Only views set it.
    uint40 settledAt; // When pay was last settled, slashed or decided by the owner, or 0.
    bool damaged; // Whether a settlement has had the outcome `Damaged`.
    uint48 settledSteps; // The steps of a swarm's stages for which the verifiers have earned their price.
}

/// @title Samples
/// @notice The rules that follow from one sample, and the hash of its settlement as EIP-712 typed data.
library Samples {
    bytes32 private constant SETTLEMENT_TYPEHASH =
        keccak256("Settlement(bytes32 job,uint32 sample,address worker,uint48 steps,uint8 outcome)");
    uint256 private constant SAMPLES_PER_JOB = 10;
    uint40 private constant MAX_AGE = 3 days;

    /// @notice Returns from when a record closes a sample: once it is a tenth of the job's steps or three days old.
    function ripeAt(StoredSample storage sample, uint32 recordedSteps, uint32 jobSteps) internal view returns (uint40) {
        if ((recordedSteps - sample.openedSteps) * SAMPLES_PER_JOB >= jobSteps) return sample.openedAt;
        return sample.openedAt + MAX_AGE;
    }

    /// @notice Tells whether the pay of a sample with this outcome is held or frozen.
    function isUndecided(Outcome outcome) internal pure returns (bool) {
        return outcome == Outcome.Pending || outcome == Outcome.Failed || outcome == Outcome.Damaged;
    }

    function hashStruct(Settlement calldata settlement) internal pure returns (bytes32) {
        return keccak256(abi.encode(SETTLEMENT_TYPEHASH, settlement));
    }
}
