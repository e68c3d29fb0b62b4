// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Config} from "../libraries/Config.sol";
import {NEVER} from "../libraries/JobStates.sol";
import {Terms} from "../libraries/JobTerms.sol";
import {LeaseId, RoundRecord} from "../libraries/RoundRecords.sol";
import {Outcome, Sample, Settlement, StepTotals} from "../libraries/Samples.sol";
import {Payroll} from "../Payroll.sol";
import {VerifierRegistry} from "../VerifierRegistry.sol";
import {Fixture} from "./Fixture.sol";

contract SamplesTest is Fixture {
    function test_ASwarmsRecordHoldsThePayAndPaysNobody() public {
        RoundRecord memory record = payRecord(claim(WORKER, 0), 4);
        bytes[] memory signatures = signRecord(record);
        vm.expectEmit();
        emit Payroll.PayMoved(jobId, WORKER, 1, Payroll.PayState.Unrecorded, Payroll.PayState.Held, 4, 4 * PRICE);
        market.closeRound(record, signatures);
        assertEq(vault.escrow(), BUDGET, "escrow");
        assertSteps(WORKER, StepTotals(4, 0, 0, 0, 0));
    }

    function test_ASampleSpansTheLeasesOfAnAccountForATenthOfTheJob() public {
        closeRound(payRecord(claim(RIVAL, 0), 20));
        LeaseId memory id = claim(WORKER, 2);
        closeRound(payRecord(id, 4));
        closeRound(dropRecord(id));
        wait(50);
        id = claim(WORKER, 2);
        closeRound(payRecord(id, 5));
        assertEq(getSample(2).lastRound, 0, "still open");
        closeRound(payRecord(id, 1));
        closeRound(payRecord(id, 1));
        Sample memory expected = Sample(2, WORKER, 10, 3, 6, START, 20, false, Outcome.Pending);
        assertEq(keccak256(abi.encode(getSample(2))), keccak256(abi.encode(expected)), "the closed sample");
        assertEq(market.getPosition(jobId, WORKER).newestSample, 3, "a later update starts a new sample");
        assertEq(market.listSamples(jobId, 2, 99).length, 2, "the last page");
        assertEq(market.listSamples(jobId, 9, 99).length, 0, "a page past the end");
    }

    function test_WorkWithoutStepsOpensNoSample() public {
        closeRound(payRecord(claim(WORKER, 0), 0));
        assertEq(getJob().payroll.numSamples, 0, "samples");
    }

    function test_ASampleIsClosedAfterThreeDays() public {
        Config memory config = defaultConfig();
        config.bounds.maxDuration = 9 days;
        deployAndJoin(config);
        Terms memory terms = defaultTerms();
        terms.deadline = START + 9 days;
        jobId = post(terms);
        closeRound(payRecord(claim(WORKER, 0), 1));
        wait(3 days - 1);
        closeRound(emptyRecord());
        assertEq(getJob().payroll.nextClosingAt, START + 3 days, "the next closing");
        wait(1);
        closeRound(emptyRecord());
        assertEq(getSample(1).lastRound, 4, "closed");
        assertEq(getJob().payroll.nextClosingAt, NEVER, "no sample is open");
    }

    function test_ARecordClosesOnlyAsManyRipeSamplesAsTheTermsSay() public {
        Terms memory terms = defaultTerms();
        terms.samplesPerRecord = 2;
        jobId = post(terms);
        closeRound(payRecord(claim(WORKER, 0), 1));
        closeRound(payRecord(claim(RIVAL, 1), 1));
        closeRound(payRecord(claim(SUBMITTER, 2), 20));
        assertEq(getJob().payroll.closedSamples, 2, "closed");
        assertEq(getJob().payroll.nextClosingAt, START, "a record is due");
        closeRound(emptyRecord());
        assertEq(getSample(3).lastRound, 5, "the next record closes the third");
    }

    function test_AtMostThreeSamplesForEachSlotStayOpen() public {
        Terms memory terms = defaultTerms();
        terms.stages = 1;
        jobId = post(terms);
        for (uint160 i = 0; i < 7; ++i) {
            assertEq(getJob().payroll.closedSamples, 0, "up to six stay open");
            join(address(0x6000 + i));
            LeaseId memory id = claim(address(0x6000 + i), 0);
            RoundRecord memory record = dropRecord(id);
            record.work = payRecord(id, 1).work;
            closeRound(record);
        }
        assertEq(getJob().payroll.closedSamples, 1, "closed");
        assertTrue(getSample(1).isExcess && getSample(1).lastRound == 8, "the oldest is in excess");
    }

    function test_TheJobsEndClosesAllSamplesAndHeldPayHasNoDeadline() public {
        closeRound(payRecord(claim(WORKER, 0), 1));
        wait(DURATION + GRACE - 1);
        expectRefusedSettlement(makeSettlement(1, Outcome.Passed), Payroll.SampleIsOpen.selector);
        wait(1);
        assertEq(getJob().payroll.closedSamples, 1, "closed");
        assertEq(getSample(1).lastRound, 2, "the newest record");
        wait(1000 days);
        settle(1, Outcome.Passed);
        assertEq(balanceOf(WORKER), PRICE, "pay");
    }
}

/// @notice Each test starts with one closed sample of ten steps of one stage.
contract SettlementsTest is Fixture {
    uint128 private constant PAY = 10 * PRICE;
    uint128 private constant VERIFIER_PAY = 5 * VERIFIER_PRICE;
    // The costs of the sample with the fee of 2.5 %: without the worker's pay, and with it.
    uint128 private constant AUDIT_COST = 3 * VERIFIER_PAY + 37;
    uint128 private constant WHOLE_COST = PAY + 3 * VERIFIER_PAY + 787;

    LeaseId private _lease;

    function setUp() public override {
        super.setUp();
        _lease = claim(WORKER, 0);
        closeRound(payRecord(_lease, 10));
    }

    function test_APassReleasesThePayOnce() public {
        Settlement memory settlement = makeSettlement(1, Outcome.Passed);
        bytes[] memory signatures = signByTwo(verifiers, market.settlementDigest(settlement));
        wait(5);
        vm.expectEmit();
        emit Payroll.SampleSettled(jobId, WORKER, 1, Outcome.Passed);
        market.settle(settlement, signatures);
        assertSteps(WORKER, StepTotals(0, 10, 0, 0, 0));
        assertEq(balanceOf(WORKER), PAY, "worker");
        assertEq(balanceOf(verifiers[1]), VERIFIER_PAY, "the verifier that has not signed");
        assertEq(vault.escrow(), BUDGET - WHOLE_COST, "escrow");
        assertEq(getJob().payroll.settledAt, START + 5, "settled at");
        expectRefusedSettlement(settlement, Payroll.AlreadySettled.selector);
    }

    function test_AFailureFreezesThePayAndGainsTheSubmitterNothing() public {
        settle(1, Outcome.Failed);
        assertSteps(WORKER, StepTotals(0, 0, 10, 0, 0));
        assertEq(vault.escrow(), BUDGET - AUDIT_COST, "the verifiers are paid");
        expectRefusedSettlement(makeSettlement(1, Outcome.Passed), Payroll.AlreadySettled.selector);
        _endAndRefund();
        assertEq(balanceOf(SUBMITTER), BUDGET - WHOLE_COST, "refund");
        assertTrue(!getJob().refunded && !getJob().payroll.damaged, "neither final nor damaged");
    }

    function test_DamageFreezesThePayButLocksNoStake() public {
        closeRound(lastRecord());
        settle(1, Outcome.Damaged);
        assertSteps(WORKER, StepTotals(0, 0, 10, 0, 0));
        assertTrue(getJob().payroll.damaged, "damaged");
        assertStake(WORKER, BONDED, 0);
    }

    function test_SpoiledPayIsBurnt() public {
        settle(1, Outcome.Spoiled);
        assertSteps(WORKER, StepTotals(0, 0, 0, 10, 0));
        assertEq(vault.burnt(), PAY, "burnt");
        assertEq(vault.escrow(), BUDGET - WHOLE_COST, "escrow");
    }

    function test_ASettlementMustFitItsSample() public {
        Settlement memory settlement = Settlement(jobId, 2, WORKER, 10, Outcome.Passed);
        expectRefusedSettlement(settlement, Payroll.UnknownSample.selector);
        expectRefusedSettlement(Settlement(jobId, 1, RIVAL, 10, Outcome.Passed), Payroll.WrongSettlement.selector);
        expectRefusedSettlement(Settlement(jobId, 1, WORKER, 9, Outcome.Passed), Payroll.WrongSettlement.selector);
    }

    function test_VerifiersCannotReturnPay() public {
        expectRefusedSettlement(makeSettlement(1, Outcome.Pending), Payroll.WrongSettlement.selector);
        expectRefusedSettlement(makeSettlement(1, Outcome.Returned), Payroll.WrongSettlement.selector);
        expectRefusedSettlement(makeSettlement(1, Outcome.Granted), Payroll.WrongSettlement.selector);
    }

    function test_ASettlementNeedsTheThresholdForItsOwnOutcome() public {
        Settlement memory passed = makeSettlement(1, Outcome.Passed);
        bytes[] memory signatures = signByAll(verifiers, market.settlementDigest(makeSettlement(1, Outcome.Failed)));
        signatures[0] = sign(verifiers[0], market.settlementDigest(passed));
        vm.expectPartialRevert(VerifierRegistry.TooFewSignatures.selector);
        market.settle(passed, signatures);
    }

    function test_TheVerifiersPayIsRoundedOnTheTotal() public {
        closeRound(payRecord(_lease, 11));
        closeRound(payRecord(_lease, 11));
        settle(3, Outcome.Passed);
        settle(2, Outcome.Passed);
        assertEq(balanceOf(verifiers[0]), 11 * VERIFIER_PRICE, "as for one sample");
    }

    function test_ASlashReturnsHeldFrozenAndLaterPayButNotReleasedPay() public {
        settle(1, Outcome.Passed);
        closeRound(payRecord(_lease, 12));
        settle(2, Outcome.Failed);
        closeRound(payRecord(_lease, 14));
        slash(_lease);
        closeRound(payRecord(_lease, 2));
        assertSteps(WORKER, StepTotals(0, 10, 0, 0, 28));
        assertTrue(getSample(1).outcome == Outcome.Passed, "released");
        for (uint32 i = 2; i <= 4; ++i) assertTrue(getSample(i).outcome == Outcome.Returned, "returned");
        expectRefusedSettlement(makeSettlement(3, Outcome.Passed), Payroll.AlreadySettled.selector);
        assertEq(balanceOf(verifiers[1]), 19 * VERIFIER_PRICE, "each step earns the verifiers' price once");
        _endAndRefund();
        assertEq(vault.escrow(), 0, "escrow");
    }

    function test_ASlashLeavesThePayOfOtherJobsAlone() public {
        bytes32 first = jobId;
        jobId = post(defaultTerms());
        slash(claim(WORKER, 0));
        jobId = first;
        settle(1, Outcome.Passed);
        assertEq(balanceOf(WORKER), PAY, "pay");
    }

    function test_ARefundLeavesExactlyWhatHeldPayCanCost() public {
        _endAndRefund();
        market.refundJob(jobId);
        assertEq(getJob().refund, BUDGET - WHOLE_COST, "refund");
        assertEq(market.listJobs(0, 9).length, 1, "still listed");
        settle(1, Outcome.Passed);
        assertEq(vault.escrow(), 0, "escrow");
        vm.expectEmit();
        emit Payroll.JobRefunded(jobId, 0, true);
        market.refundJob(jobId);
        assertEq(market.listJobs(0, 9).length, 0, "no longer listed");
    }

    function test_ARefundIsRepeatedAfterASlash() public {
        _endAndRefund();
        slash(_lease);
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET - AUDIT_COST, "both refunds");
    }

    function test_OnlyTheOwnerResolvesAndOnlyAfterTheSlashablePeriod() public {
        remove(verifiers[0]);
        remove(verifiers[1]);
        wait(SLASHABLE - 1);
        vm.expectPartialRevert(Payroll.TooEarlyToResolve.selector);
        resolve(1, true);
        wait(1);
        vm.expectPartialRevert(Payroll.NotOwner.selector);
        market.resolveSample(jobId, 1, true);
        resolve(1, true);
        assertTrue(getSample(1).outcome == Outcome.Granted, "granted");
        assertEq(balanceOf(WORKER), PAY, "pay");
        assertEq(balanceOf(verifiers[2]), 0, "the verifiers earn nothing");
        assertStake(WORKER, BONDED, 0);
        vm.expectPartialRevert(Payroll.AlreadySettled.selector);
        resolve(1, true);
    }

    function test_TheOwnerReturnsFrozenPay() public {
        settle(1, Outcome.Failed);
        _endAndRefund();
        wait(SLASHABLE);
        resolve(1, false);
        assertSteps(WORKER, StepTotals(0, 0, 0, 0, 10));
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET - AUDIT_COST, "both refunds");
    }

    function _endAndRefund() private {
        closeRound(lastRecord());
        market.refundJob(jobId);
    }
}
