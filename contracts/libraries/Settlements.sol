// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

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
