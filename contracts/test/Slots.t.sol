// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IMarket} from "../interfaces/IMarket.sol";
import {IMarketLens} from "../interfaces/IMarketLens.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Job, LeaseId, RoundRecord, Terms} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";

contract SlotsTest is Fixture {
    function test_AClaimReservesStakeAndFixesTheKey() public {
        setHotKey(WORKER, HOT_KEY, STAKE);
        wait(250);
        vm.expectEmit();
        emit IMarket.SlotClaimed(jobId, WORKER, LeaseId(3, 1), HOT_KEY);
        vm.prank(HOT_KEY);
        market.claimSlot(jobId, 3, WORKER);
        setHotKey(WORKER, STRANGER, STAKE);
        IMarketLens.Slot memory slot = getSlot(3);
        assertTrue(!slot.vacant, "taken");
        assertEq(slot.newest.key, HOT_KEY, "key");
        assertStake(WORKER, BONDED, STAKE);
        assertEq(slot.newest.claimedAt, START + 250, "claimed at");
        assertEq(lens.listHeldLeases(WORKER)[0].id.slot, 3, "listed for the worker");
    }

    function test_OnlyAVacantSlotOfTheJobCanBeClaimed() public {
        vm.expectPartialRevert(IMarket.UnknownSlot.selector);
        claim(WORKER, 4);
        claim(WORKER, 0);
        vm.expectPartialRevert(IMarket.SlotTaken.selector);
        claim(RIVAL, 0);
    }

    function test_AListOfAllowedWorkersKeepsOthersOut() public {
        Terms memory terms = defaultTerms();
        terms.allowedWorkers = new address[](2);
        terms.allowedWorkers[1] = WORKER;
        jobId = post(terms);
        vm.expectPartialRevert(IMarket.WorkerNotAllowed.selector);
        claim(RIVAL, 0);
        claim(WORKER, 0);
    }

    function test_OnlyTheWorkerLeavesAndOnlyOnce() public {
        LeaseId memory id = claim(WORKER, 0);
        wait(MIN_HOLD);
        vm.expectPartialRevert(IStakeVault.NotAuthorized.selector);
        leaveSlot(SUBMITTER, id);
        vm.expectEmit();
        emit IMarket.SlotLeft(jobId, WORKER, id);
        leaveSlot(WORKER, id);
        assertTrue(getSlot(0).vacant, "vacant");
        vm.expectPartialRevert(IMarket.LeaseHasEnded.selector);
        leaveSlot(WORKER, id);
    }

    function test_NobodyLeavesAnOpenJobInTheHoldPeriod() public {
        wait(MIN_HOLD);
        LeaseId memory id = claim(WORKER, 0);
        wait(MIN_HOLD - 1);
        vm.expectPartialRevert(IMarket.TooEarlyToLeave.selector);
        leaveSlot(WORKER, id);
        closeJob();
        leaveSlot(WORKER, id);
    }

    function test_TheStakeOfASingleReplicaServesTheNextClaimAfterTwoRecords() public {
        unbond(WORKER, BONDED - 2 * STAKE);
        bytes32 first = jobId;
        claim(WORKER, 0);
        jobId = post(oneReplicaTerms());
        LeaseId memory id = claim(WORKER, 0);
        vm.expectPartialRevert(IStakeVault.NotEnoughFreeStake.selector);
        claim(WORKER, 1);
        wait(MIN_HOLD);
        leaveSlot(WORKER, id);
        closeRound(emptyRecord());
        assertStake(WORKER, 2 * STAKE, 2 * STAKE);
        closeRound(emptyRecord());
        assertStake(WORKER, 2 * STAKE, STAKE);
        assertEq(lens.listHeldLeases(WORKER).length, 1, "held");
        jobId = first;
        claim(WORKER, 2);
        assertStake(WORKER, 2 * STAKE, 2 * STAKE);
    }

    function test_StakeIsFreeWhenEverybodyElseIsGone() public {
        claim(WORKER, 0);
        wait(DURATION + GRACE - 1);
        assertStake(WORKER, BONDED, STAKE);
        wait(1);
        assertStake(WORKER, BONDED, 0);
    }

    function test_PruningKeepsWhatIsStillHeld() public {
        RoundRecord memory record = dropRecord(claim(WORKER, 0));
        jobId = post(defaultTerms());
        claim(WORKER, 0);
        closeRound(record);
        claim(WORKER, 1);
        assertEq(lens.listHeldLeases(WORKER).length, 2, "held");
        assertStake(WORKER, BONDED - DEPOSIT, 2 * STAKE);
    }

    function test_AnAccountHoldsABoundedNumberOfSlots() public {
        vm.prank(WORKER);
        vault.deposit(10 * BONDED);
        for (uint16 i = 0; i < 64; ++i) {
            if (i % 4 == 0) jobId = post(defaultTerms());
            claim(WORKER, i % 4);
        }
        closeRound(dropRecord(LeaseId(0, 1)));
        claim(WORKER, 0);
        jobId = post(defaultTerms());
        vm.expectPartialRevert(IMarket.TooManySlots.selector);
        claim(WORKER, 0);
    }
}

contract DropsTest is Fixture {
    function test_ADropWithoutPayBurnsTheDepositOnceAndEndsOnlyThatLease() public {
        LeaseId memory id = claim(WORKER, 0);
        claim(WORKER, 1);
        RoundRecord memory record = dropRecord(id);
        vm.expectEmit();
        emit IMarket.WorkerDropped(jobId, WORKER, id, DEPOSIT);
        closeRound(record);
        closeRound(dropRecord(id));
        assertStake(WORKER, BONDED - DEPOSIT, 2 * STAKE);
        assertTrue(!getSlot(1).vacant, "the other lease");
        assertEq(vault.burnt(), DEPOSIT, "burnt");
        assertEq(vault.escrow(), BUDGET, "escrow");
        assertEq(claim(WORKER, 0).lease, 2, "the worker returns");
    }

    function test_APaidLeaseLosesOnlyItsSlot() public {
        jobId = post(oneReplicaTerms());
        LeaseId memory id = claim(WORKER, 0);
        pay(id, 1);
        RoundRecord memory record = dropRecord(id);
        vm.expectEmit();
        emit IMarket.WorkerDropped(jobId, WORKER, id, 0);
        closeRound(record);
        assertTrue(getSlot(0).vacant && getSlot(0).newest.dropped && !getSlot(0).newest.burnt, "only dropped");
        assertStake(WORKER, BONDED, 0);
    }

    function test_ThePayOfTheDroppingRecordSavesTheDeposit() public {
        jobId = post(oneReplicaTerms());
        LeaseId memory id = claim(WORKER, 0);
        RoundRecord memory record = dropRecord(id);
        record.work = payRecord(id, 1).work;
        closeRound(record);
        assertStake(WORKER, BONDED, STAKE);
    }

    function test_PaySavesNoDepositOfAFaultyLease() public {
        LeaseId memory id = claim(WORKER, 0);
        closeRound(payRecord(id, 29));
        closeRound(payRecord(id, 1));
        closeRound(faultRecord(id));
        assertEq(getSlot(0).newest.earned, 30 * PRICE, "earned");
        assertTrue(getSlot(0).newest.burnt, "burnt");
        assertStake(WORKER, BONDED - DEPOSIT, STAKE);
    }

    function test_OnlyTheMarkedLeaseOfARecordIsFaulty() public {
        jobId = post(oneReplicaTerms());
        LeaseId memory unpaid = claim(SUBMITTER, 0);
        closeRound(dropRecord(unpaid));
        LeaseId memory honest = claim(WORKER, 0);
        LeaseId memory cheat = claim(RIVAL, 1);
        pay(honest, 1);
        pay(cheat, 1);
        // A mark without a drop does nothing, also for a later record in the same transaction.
        RoundRecord memory record = faultRecord(honest);
        record.dropped = dropRecord(unpaid).dropped;
        closeRound(record);
        record = faultRecord(cheat);
        record.dropped = new LeaseId[](2);
        record.dropped[0] = honest;
        record.dropped[1] = cheat;
        closeRound(record);
        assertStake(WORKER, BONDED, 0);
        assertStake(RIVAL, BONDED - DEPOSIT, STAKE);
    }

    function test_ADropIsFinalButLeavesTheLeaseSlashable() public {
        LeaseId memory id = claim(WORKER, 0);
        closeRound(payRecord(id, 1));
        closeRound(dropRecord(id));
        closeRound(faultRecord(id));
        slash(id);
        assertStake(WORKER, BONDED - SLASH, 0);
    }
}

contract SlotChangesTest is Fixture {
    function test_TheChangesHaveTheWantedSlotsAndThoseThatHaveChangedHands() public {
        LeaseId memory leaving = claim(WORKER, 0);
        claim(WORKER, 1);
        wait(MIN_HOLD);
        _assertChanges(new uint16[](0), clock(), "", 2);
        uint16[] memory wanted = new uint16[](2);
        (wanted[0], wanted[1]) = (3, 1); // Nobody ever claims slot 3.
        _assertChanges(wanted, clock(), hex"01", 2);

        leaveSlot(WORKER, leaving);
        claim(RIVAL, 2);
        _assertChanges(new uint16[](0), clock(), hex"0002", 2);
        wait(1);
        _assertChanges(new uint16[](0), clock(), "", 2);
        slash(LeaseId(2, 1));
        _assertChanges(wanted, clock(), hex"0102", 1);
    }

    /// @param expected One byte for the number of each slot.
    function _assertChanges(uint16[] memory wanted, uint40 since, bytes memory expected, uint16 held) private view {
        (Job memory job, IMarketLens.Slot[] memory slots, uint16 numHeld) = lens.getChanges(jobId, wanted, since);
        assertEq(keccak256(abi.encode(job)), keccak256(abi.encode(getJob())), "the job");
        assertEq(numHeld, held, "held slots");
        assertEq(slots.length, expected.length, "slots");
        for (uint256 i = 0; i < slots.length; ++i) {
            assertEq(keccak256(abi.encode(slots[i])), keccak256(abi.encode(getSlot(uint8(expected[i])))), "a slot");
        }
    }
}
