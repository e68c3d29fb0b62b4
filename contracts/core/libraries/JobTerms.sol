// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {IMarket} from "../../interfaces/IMarket.sol";
import {Bounds, Terms} from "../../interfaces/Types.sol";

/// @title JobTerms
/// @notice The rules and sums that follow from the terms of a job alone.
library JobTerms {
    uint256 private constant MIN_DEPOSITS_IN_STAKE = 4;

    /// @notice Reverts for the first term that is outside its bounds.
    function validate(Terms memory terms, Bounds memory bounds, uint256 minStake, uint256 minDeposit) internal view {
        requireWithin("stages", terms.stages, 1, bounds.maxStages);
        requireWithin("replicas", terms.replicas, 1, bounds.maxSlots / terms.stages);
        requireWithin("steps", terms.steps, 1, bounds.maxSteps);
        requireWithin("deadline", terms.deadline, block.timestamp + 1, block.timestamp + bounds.maxDuration);
        requireWithin("verifierPrice", terms.verifierPrice, 0, bounds.maxPrice);
        requireWithin("price", terms.price, 1, bounds.maxPrice);
        // A job cannot tie up more stake than it offers to pay.
        uint256 slotPay = terms.price * Math.ceilDiv(terms.steps, terms.replicas);
        requireWithin("stake", terms.stake, minStake, Math.min(Math.max(minStake, slotPay), bounds.maxStake));
        // A drop needs no countersignature, so it must cost less than a slash.
        requireWithin("deposit", terms.deposit, minDeposit, Math.max(minDeposit, terms.stake / MIN_DEPOSITS_IN_STAKE));
        requireWithin("allowedWorkers", terms.allowedWorkers.length, 0, bounds.maxAllowedWorkers);
    }

    function allowsWorker(Terms storage terms, address worker) internal view returns (bool) {
        for (uint256 i = 0; i < terms.allowedWorkers.length; ++i) {
            if (terms.allowedWorkers[i] == worker) return true;
        }
        return terms.allowedWorkers.length == 0;
    }

    function slotCount(Terms storage terms) internal view returns (uint16) {
        return terms.stages * terms.replicas;
    }

    /// @notice Returns what the workers and the verifier earn if all steps are paid, with the start fee.
    function wholePay(Terms memory terms) internal pure returns (uint256) {
        uint256 workersPerStep = uint256(terms.price) * terms.stages;
        return (workersPerStep + terms.verifierPrice) * terms.steps + terms.startFee;
    }

    /// @notice Reverts unless a value is from `lowest` to `highest`.
    function requireWithin(string memory term, uint256 value, uint256 lowest, uint256 highest) internal pure {
        if (value < lowest || value > highest) revert IMarket.TermOutOfBounds(term, value, lowest, highest);
    }
}
