// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IMarket} from "../interfaces/IMarket.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {IVerifierRegistry} from "../interfaces/IVerifierRegistry.sol";
import {LeaseId, PayState, RoundRecord, StepTotals, Terms, Work} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";

contract RecordsTest is Fixture {
    function test_ARecordHoldsThePayWithAnyNumberOfReplicas() public {
        for (uint256 i = 1; i <= 2; ++i) {
            if (i == 2) jobId = post(oneReplicaTerms());
            RoundRecord memory record = payRecord(claim(WORKER, 0), 4);
            vm.expectEmit();
            emit IMarket.PayMoved(jobId, WORKER, PayState.Unrecorded, PayState.Held, 4, 4 * PRICE);
            closeRound(record);
            assertEq(vault.escrow(), i * BUDGET, "nobody is paid");
            assertSteps(WORKER, StepTotals(4, 0, 0, 0, 0));
        }
    }

    function test_OnlyTheJobsVerifierOrItsPresentHotKeyRecords() public {
        RoundRecord memory record = emptyRecord();
        setHotKey(judge, STRANGER, 0);
        address[6] memory others = [judge, STRANGER, OWNER, SUBMITTER, COORDINATOR, HOT_KEY];
        for (uint256 i = 0; i < others.length; ++i) _expectRefusedSender(others[i], record);
        setHotKey(verifier, HOT_KEY, 0);
        vm.prank(HOT_KEY);
        market.closeRound(record);
        setHotKey(verifier, address(0), 0);
        _expectRefusedSender(HOT_KEY, emptyRecord());
    }

    function test_ARemovedVerifierRecordsNothing() public {
        RoundRecord memory record = payRecord(claim(WORKER, 0), 1);
        setHotKey(verifier, HOT_KEY, 0);
        remove(verifier);
        expectRefusedRecord(record, IVerifierRegistry.NotAdmitted.selector);
        vm.expectPartialRevert(IVerifierRegistry.NotAdmitted.selector);
        vm.prank(HOT_KEY);
        market.closeRound(record);
    }

    function test_RecordsFormAChainThatLeadsBackByBlock() public {
        vm.roll(50);
        jobId = offer(defaultTerms());
        assertEq(getJob().newestRecordBlock, 50, "the block of the posting");
        vm.roll(70);
        bytes32 firstDigest = closeRound(emptyRecord());
        vm.roll(90);
        RoundRecord memory record = emptyRecord();
        assertEq(record.parent, firstDigest, "parent");
        bytes32 digest = keccak256(abi.encode(record));
        vm.expectEmit();
        emit IMarket.RoundClosed(jobId, digest, 70, record);
        assertEq(closeRound(record), digest, "digest");
        assertEq(getJob().newestRecordBlock, 90, "block");
        assertEq(getJob().rounds, 2, "rounds");
        assertEq(vault.escrow(), 2 * BUDGET, "a record without steps pays nothing");
    }

    function test_TheFirstOfRivalRecordsWinsAndCountsOnce() public {
        LeaseId memory id = claim(WORKER, 0);
        RoundRecord memory winner = payRecord(id, 10);
        RoundRecord memory rival = payRecord(id, 11);
        closeRound(winner);
        expectRefusedRecord(rival, IMarket.WrongParent.selector);
        expectRefusedRecord(winner, IMarket.WrongParent.selector);
    }

    function test_AnEndedLeaseIsPaid() public {
        jobId = post(oneReplicaTerms());
        LeaseId memory first = claim(WORKER, 0);
        wait(MIN_HOLD);
        leaveSlot(WORKER, first);
        closeRound(_payBoth(first, claim(RIVAL, 0), 10));
        passHeldPay();
        assertEq(balanceOf(WORKER), 10 * PRICE, "the worker that left");
        assertEq(balanceOf(RIVAL), 10 * PRICE, "its successor");
    }

    function test_ALeaseThatDoesNotExistIsRefused() public {
        claim(WORKER, 0);
        expectRefusedRecord(payRecord(LeaseId(0, 2), 1), IMarket.UnknownLease.selector);
        expectRefusedRecord(dropRecord(LeaseId(1, 1)), IMarket.UnknownLease.selector);
    }

    function test_NoListOfARecordIsLongerThanTheJobHasSlots() public {
        LeaseId memory id = claim(WORKER, 0);
        for (uint256 list = 0; list < 5; ++list) {
            expectRefusedRecord(_withList(list, 5, id), IMarket.RecordTooLarge.selector);
            closeRound(_withList(list, 4, id));
        }
    }

    function test_ReplicasShareTheStepsOfTheirStage() public {
        LeaseId memory first = claim(WORKER, 0);
        LeaseId memory second = claim(RIVAL, 2);
        expectRefusedRecord(_payBoth(first, second, STEPS / 2 + 1), IMarket.TooManySteps.selector);
        expectRefusedRecord(_payBoth(first, first, STEPS / 2 + 1), IMarket.TooManySteps.selector);
        closeRound(_payBoth(first, second, STEPS / 2));
        expectRefusedRecord(payRecord(first, 1), IMarket.TooManySteps.selector);
        closeRound(payRecord(claim(WORKER, 1), STEPS));
    }

    function test_AStepOfAllStagesCountsOnce() public {
        LeaseId memory first = claim(WORKER, 0);
        LeaseId memory second = claim(RIVAL, 1);
        closeRound(payRecord(first, 10));
        closeRound(payRecord(second, 4));
        assertEq(getJob().recordedSteps, 10, "a stage that catches up adds nothing");
        closeRound(_payBoth(first, second, 5));
        assertEq(getJob().recordedSteps, 15, "both stages go on");
        passHeldPay();
        assertEq(balanceOf(verifier), 12 * VERIFIER_PRICE, "the verifier's price covers both stages");
    }

    function test_TheFeeDoesNotDependOnTheRounds() public {
        jobId = post(oneReplicaTerms());
        LeaseId memory id = claim(WORKER, 0);
        for (uint256 i = 0; i < 10; ++i) pay(id, 1);
        assertEq(balanceOf(COORDINATOR), 762, "as for ten steps in one round");
    }

    function testFuzz_TheBudgetCoversAllSteps(uint16 price, uint16 verifierPrice, uint8 split, bool isWide) public {
        Terms memory terms = isWide ? defaultTerms() : oneReplicaTerms();
        terms.price = 1 + (price % 10_000);
        terms.verifierPrice = verifierPrice % 10_000;
        terms.stake = MIN_STAKE;
        terms.startFee = verifierPrice;
        terms.storageFee = price;
        jobId = post(terms);
        LeaseId memory first = claim(WORKER, 0);
        LeaseId memory second = claim(RIVAL, 1);
        closeRound(_payBoth(first, second, split % STEPS));
        closeRound(_payBoth(first, second, STEPS - (split % STEPS)));
        closeRound(lastRecord());
        market.refundJob(jobId);
        passHeldPay();
        assertEq(balanceOf(SUBMITTER), 0, "refund");
        assertEq(vault.escrow(), BUDGET, "the other job's budget");
    }

    function _expectRefusedSender(address sender, RoundRecord memory record) private {
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.NotAuthorized.selector, verifier, sender));
        vm.prank(sender);
        market.closeRound(record);
    }

    function _withList(uint256 list, uint256 size, LeaseId memory id) private view returns (RoundRecord memory record) {
        record = emptyRecord();
        Work[] memory work = new Work[](size);
        LeaseId[] memory leases = new LeaseId[](size);
        for (uint256 i = 0; i < size; ++i) (work[i], leases[i]) = (Work(id.slot, id.lease, 1, "update"), id);
        if (list == 0) record.work = work;
        else if (list == 1) record.roster = leases;
        else if (list == 2) record.cursors = new uint32[](size);
        else if (list == 3) record.dropped = leases;
        else record.faulty = leases;
    }

    function _payBoth(
        LeaseId memory first,
        LeaseId memory second,
        uint32 steps
    ) private view returns (RoundRecord memory record) {
        record = emptyRecord();
        record.work = new Work[](2);
        record.work[0] = Work(first.slot, first.lease, steps, "first update");
        record.work[1] = Work(second.slot, second.lease, steps, "second update");
    }
}
